"""A private swarm admits invited nodes, explains the rejection to others, and never logs its key."""

from dataclasses import replace
from pathlib import Path

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.run_spec import load_run_spec, run_id
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, gossamer, until

HERE = ("--listen", "/ip4/127.0.0.1/tcp/0", "--threads", "1")


@pytest.mark.system
async def test_invited_node_joins_and_a_second_founder_learns_why_it_cannot(tmp_path: Path) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(SPEC)
    run = run_id(load_run_spec(spec_file))
    first, invitee, other = (SingleNode(tmp_path, name) for name in ("first", "invitee", "other"))
    with first.running("--run", str(spec_file), *HERE):
        (started,) = await until([first], lambda statuses: True)
        invited = gossamer("invite", "--home", first.home.data_folder)
        line, address = invited.stdout.strip(), started.addresses[0]
        assert "secret" in invited.stderr
        with invitee.running(line, *HERE, verb="join"):
            inside = await until([first, invitee], are_connected)
            with other.running("--run", str(spec_file), "--bootstrap", address, *HERE):
                (outside,) = await until([other], lambda statuses: "starts a spec" in statuses[0].problem)
                (host,) = await until([first], lambda statuses: bool(statuses[0].refusals))
            passed_on = gossamer("invite", "--home", invitee.home.data_folder).stdout.strip()
            with other.running(passed_on, *HERE, verb="join"):
                await until([other], lambda statuses: len(statuses[0].peers) == 2)
    assert [status.private for status in inside] == [True, True]
    assert (outside.peers, "gossamer join 'INVITE'" in outside.problem) == ([], True)
    assert set(host.refusals) == {"swarm-key"}
    (key,) = {SwarmKey.load(node.home.swarm_key_file(run)) for node in (first, invitee, other)}
    assert key.text not in line
    for node in (first, invitee, other):
        log = (node.home.logs_folder / "node.log").read_text()
        assert not any(
            each in log for each in (key.text, key.secret.hex(), Invite.parse(line, 0).ticket.text)
        )
        expected = "swarm-key: refused a connection" if node is first else f"at a peer: {first.peer}"
        assert (expected in log) == (node is not invitee)


def are_connected(statuses) -> bool:
    return all(any(peer.connected for peer in each.peers) for each in statuses)


@pytest.mark.system
async def test_an_expired_invite_admits_only_a_member_and_a_run_id_admits_no_peer(tmp_path: Path) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(SPEC)
    run = run_id(load_run_spec(spec_file))
    first, member, late = (SingleNode(tmp_path, name) for name in ("first", "member", "late"))
    options = ("--bootstrap-only", *HERE[:2])
    with first.running("--run", str(spec_file), *options):
        (started,) = await until([first], lambda statuses: True)
        valid = Invite.parse(gossamer("invite", "--home", first.home.data_folder).stdout, 0)
        key = SwarmKey.load(first.home.swarm_key_file(run))
        expired = replace(valid, ticket=key.ticket(1), expires_unix_s=1).format()
        for line in (valid.format(), expired):
            with member.running(line, *options, verb="join"):
                await until([member], lambda statuses: statuses[0].phase == "rendezvous")
        options += ("--home", late.home.data_folder)
        too_late = gossamer("join", expired, *options)
        uninvited = gossamer("join", run.hex(), "--bootstrap", started.addresses[0], *options)
    assert (too_late.returncode, "the invite has expired" in too_late.stderr) == (ExitCode.USAGE, True)
    assert (uninvited.returncode, "private swarm" in uninvited.stderr) == (ExitCode.NO_PEERS, True)
    assert not any(late.home.run_folder(run).glob("*"))
