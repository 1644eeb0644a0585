"""A private swarm admits invited nodes, explains the rejection to others, and never logs its key."""

from __future__ import annotations

from pathlib import Path

import pytest

from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, gossamer, until

pytestmark = pytest.mark.usefixtures("preloaded")


@pytest.mark.system
async def test_invited_node_joins_and_stranger_is_rejected(tmp_path: Path) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(SPEC)
    run = run_id(load_run_spec(spec_file))
    first, invitee, stranger = (SingleNode(tmp_path, name) for name in ("first", "invitee", "stranger"))
    here = ("--listen", "/ip4/127.0.0.1/tcp/0", "--threads", "1")
    with first.running("--run", str(spec_file), "--private", *here):
        (started,) = await until([first], lambda statuses: True)
        invited = gossamer("invite", "--home", first.home.data_folder)
        line, address = invited.stdout.strip(), started.addresses[0]
        assert "secret" in invited.stderr
        with (
            invitee.running(line, *here, verb="join"),
            stranger.running("--run", str(spec_file), "--bootstrap", address, *here),
        ):
            inside = await until(
                [first, invitee],
                lambda statuses: all(any(peer.connected for peer in each.peers) for each in statuses),
            )
            (outside,) = await until([stranger], lambda statuses: bool(statuses[0].problem))
            (host,) = await until([first], lambda statuses: bool(statuses[0].refusals))
    assert [status.private for status in inside] == [True, True]
    assert (outside.private, outside.peers) == (False, [])
    assert "gossamer join 'INVITE'" in outside.problem
    assert set(host.refusals) == {"swarm-key"}
    key = SwarmKey.load(invitee.home.swarm_key_file(run))
    assert key == SwarmKey.load(first.home.swarm_key_file(run)) is not None
    assert f"secret={key.text}&" in line
    for node in (first, invitee, stranger):
        log = (node.home.logs_folder / "node.log").read_text()
        assert key.text not in log
        assert key.secret.hex() not in log
        expected = "swarm-key: refused a connection" if node is first else "swarm-key at a peer"
        assert (expected in log) == (node is not invitee)
