"""Publishing, finding and joining a run through a libp2p DHT.

The DHT runs in this process on loopback. ``python -m benchmarks.network.public_joining`` does the same with
js-libp2p.
"""

import json
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS
from gossamer.p2p.identity.invite import Invite
from tests.gossip.discovery.public.relay_network import open_network
from tests.p2p.libp2p.kad_nodes import open_nodes
from tests.process.network.namespaces import local_network
from tests.process.single_node import SingleNode
from tests.process.swarm import FOR_STRANGERS, SPEC, WAIT_S_MAX, gossamer, until


@pytest.mark.system
async def test_public_run_is_found_and_joined_by_name(tmp_path: Path) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(FOR_STRANGERS)
    member, newcomer = (SingleNode(tmp_path, name) for name in ("member", "newcomer"))
    places = [f"/ip4/127.0.0.1/tcp/{port}" for port in free_ports(2)]
    async with open_nodes(4) as table:
        public = ("--public", "--bootstrap", table[0].address)
        with member.running("--run", str(spec_file), "--listen", places[0], *public):
            with trio.fail_after(WAIT_S_MAX):
                while not all(node.held[PUBLIC_RUNS] for node in table):
                    await trio.sleep(0.2)
            listed = await trio.to_thread.run_sync(partial(gossamer, "swarms", *public))
            assert "process-test" in listed.stdout, listed.stderr
            with newcomer.running("process-test", "--listen", places[1], *public, verb="join"):
                (status,) = await until(
                    [newcomer], lambda statuses: statuses[0].step > 0 and not statuses[0].problem
                )
    assert status.run_name == "process-test"
    assert status.refusals == {}


@pytest.mark.system
@pytest.mark.usefixtures("fresh_interpreters")
def test_a_new_home_finds_a_run_through_a_name_whose_nodes_have_unknown_ids(tmp_path: Path) -> None:
    with local_network(1) as (namespace,):
        isolated = ["ip", "netns", "exec", namespace, "unshare", "--mount"]
        script = [sys.executable, "-m", "tests.process.network.named_dht", tmp_path]
        done = subprocess.run([*isolated, *script], capture_output=True, text=True, timeout=2 * WAIT_S_MAX)
    assert "process-test" in done.stdout, done.stderr


@pytest.mark.system
async def test_a_private_swarm_is_joined_through_a_public_relay_and_not_listed(tmp_path: Path) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(SPEC)
    founder, friend = (SingleNode(tmp_path, name) for name in ("founder", "friend"))
    options = ("--bootstrap-only", "--listen", "/ip4/127.0.0.1/tcp/0")
    async with open_network(1) as (bootstrap, (relay,)):
        with founder.running("--run", str(spec_file), "--relays", "--bootstrap", bootstrap, *options):
            await until([founder], lambda statuses: statuses[0].relays == [relay.record.peer])
            printed = await trio.to_thread.run_sync(
                gossamer, "invite", "--json", "--home", founder.home.data_folder
            )
            invite = Invite.parse(json.loads(printed.stdout)["invite"], now_unix_s=0)
            circuit = f"{relay.circuit}/p2p/{founder.peer}"
            assert circuit in invite.addresses
            with friend.running(replace(invite, addresses=(circuit,)).format(), *options, verb="join"):
                (status,) = await until([friend], lambda statuses: statuses[0].relays == [relay.record.peer])
        assert (status.run_name, status.private, status.refusals) == ("process-test", True, {})
        assert not any(relay.dht.held.values())
    assert "relays named in the invite" in (friend.home.logs_folder / "node.log").read_text()
