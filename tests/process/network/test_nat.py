"""Hosts in several subnets, two of them behind NAT: the swarm forms, merges, outlives its bootstrap and grows."""

import contextlib
from pathlib import Path

import pytest

from gossamer.node.status import NodeStatus
from tests.process.internet import Place, internet
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, gossamer, merged_together, next_merge, until

PLACES = (
    Place(1, 100),
    Place(2, 20),
    Place(3, 50, hidden=True, random_ports=True),
    Place(3, 20, hidden=True, random_ports=True),
    Place(2, 50),
)
HIDDEN = (2, 3)


def reachability_is_known(statuses: list[NodeStatus]) -> bool:
    """Return whether all nodes know their reachability, and those behind NAT have relays."""
    return all(
        status.reach == ("private" if number in HIDDEN else "public")
        and bool(status.relays) == (number in HIDDEN)
        for number, status in enumerate(statuses)
    )


@pytest.mark.system
async def test_a_swarm_with_members_behind_nat_merges_and_outlives_its_bootstrap(tmp_path: Path) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(SPEC)
    with internet(PLACES) as spaces, contextlib.ExitStack() as running:
        nodes = [SingleNode(tmp_path, f"h{number}", namespace=space) for number, space in enumerate(spaces)]
        *first, late = nodes
        bootstrap = f"/ip4/45.10.0.11/tcp/4100/p2p/{nodes[0].peer}"
        running.enter_context(nodes[0].running("--run", str(spec_file), "--no-private", "--threads", "1"))
        for node in first[1:]:
            joins = ("--run", str(spec_file), "--no-private", "--bootstrap", bootstrap, "--threads", "1")
            running.enter_context(node.running(*joins))
        known = await until(first, reachability_is_known)
        assert all("/p2p-circuit/p2p/" in known[number].addresses[-1] for number in HIDDEN)
        await until(first, merged_together)
        merged = await until(first, lambda statuses: all(peer.connected for peer in statuses[2].peers))
        # The two nodes behind NAT are connected through a relay.
        (of_each_other,) = [peer for peer in merged[2].peers if peer.peer == nodes[3].peer]
        assert of_each_other.relay in {node.peer for node in first if node not in (nodes[2], nodes[3])}
        # Their connections to public nodes are direct.
        assert all(
            peer.relay is None for peer in merged[2].peers if peer.peer != nodes[3].peer and peer.connected
        )

        assert nodes[0].process is not None
        nodes[0].process.kill()
        await until(
            [nodes[2]],
            lambda statuses: bool(statuses[0].relays) and nodes[0].peer not in statuses[0].relays,
        )
        # An invite with a single address, of a node behind NAT.
        invited = gossamer("invite", "--home", nodes[2].home.data_folder, "--peers", "1")
        assert invited.returncode == 0, invited.stderr
        line = invited.stdout.strip()
        assert "p2p-circuit" in line
        running.enter_context(late.running(line, "--threads", "1", verb="join"))
        await next_merge([*first[1:], late])
