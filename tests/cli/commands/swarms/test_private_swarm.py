"""The CLI creates and stores the key of a private swarm, and never prints it outside an invite."""

import json
import stat
import sys
import zipfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.checks import registry
from gossamer.cli.checks.bundle import without_secrets
from gossamer.cli.commands import launch
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.folder import Home
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from tests.cli.conftest import Gossamer
from tests.cli.fake_node import FakeNode, status_of

RUN = bytes(range(32))
KEY, OTHER = SwarmKey(b"k" * 32), SwarmKey(b"o" * 32)
PEER = Identity.generate().peer
SOON, LONG_AGO = 4_000_000_000, 1_000_000_000


def invite(key: SwarmKey | None = KEY, expires_unix_s: int = SOON) -> str:
    addresses = (f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}",)
    return Invite(run=RUN, addresses=addresses, swarm_key=key, expires_unix_s=expires_unix_s).format()


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The arguments of each node start. No node is really started."""
    started: list[dict[str, Any]] = []

    def serve(start: NodeStart, *_: object) -> None:
        key = SwarmKey.load(start.home.swarm_key_file(RUN))
        started.append(
            {
                "run": start.run,
                "bootstrap": start.bootstrap,
                "config": start.config,
                "key": key,
                "ticket": start.ticket,
            }
        )

    monkeypatch.setattr(launch, "serve", serve)
    return started


def shown_nowhere(*keys: SwarmKey, text: str) -> bool:
    return not any(form in text for key in keys for form in (key.text, key.secret.hex()))


def test_join_stores_the_swarm_key_privately(
    gossamer: Gossamer, home: Home, ran: list[dict[str, Any]]
) -> None:
    joined = gossamer("join", invite())
    assert joined.code == ExitCode.OK, joined.err
    file = home.swarm_key_file(RUN)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
    assert str(file) in joined.err
    assert "secret" in joined.err
    assert ran[0]["key"] == KEY
    # Join with the same key, with a new key, and with no key.
    assert "matches" in gossamer("join", invite()).err
    assert "(replaced," in gossamer("join", invite(OTHER)).err
    assert "for an open swarm" in gossamer("join", invite(None)).err
    assert [each["key"] for each in ran] == [KEY, KEY, OTHER, OTHER]
    assert shown_nowhere(KEY, OTHER, text=joined.err + joined.out)


def test_join_leaves_a_ticket_to_the_members(
    gossamer: Gossamer, home: Home, ran: list[dict[str, Any]]
) -> None:
    """This machine's clock has no say. A stored key stays until a member has sent another."""
    ticket = KEY.ticket(LONG_AGO)
    line = replace(Invite.parse(invite(None), 0), ticket=ticket, expires_unix_s=LONG_AGO).format()
    said = gossamer("join", line).err
    for key in (KEY, OTHER):
        key.store(home.swarm_key_file(RUN))
        said += gossamer("join", line).err
    assert [(each["key"], each["ticket"]) for each in ran] == [(None, ticket), (KEY, None), (OTHER, ticket)]
    assert ticket.text not in said + without_secrets(line)


def test_invite_is_read_from_standard_input(
    gossamer: Gossamer,
    home: Home,
    ran: list[dict[str, Any]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "invite.txt").write_text(invite() + "\n")
    with (tmp_path / "invite.txt").open() as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert gossamer("join", "-").code == ExitCode.OK
    assert SwarmKey.load(home.swarm_key_file(RUN)) == KEY


def test_world_readable_swarm_key_is_rejected(
    gossamer: Gossamer, home: Home, ran: list[dict[str, Any]]
) -> None:
    gossamer("join", invite())
    home.swarm_key_file(RUN).chmod(0o644)
    refused = gossamer("join", invite())
    assert (refused.code, "chmod 600" in refused.err) == (ExitCode.CONFIG, True)
    assert len(ran) == 1


@pytest.mark.parametrize(
    ("line", "expected", "suggestion"),
    [
        (invite(expires_unix_s=LONG_AGO), "expired on 2001-09-09 01:46 UTC", "gossamer invite"),
        (invite()[:-20], "cut off", "gossamer invite"),
        (invite().replace(KEY.text, OTHER.text), "mistyped", "gossamer invite"),
        (invite().replace("secret=", "secret=a"), "mistyped", "gossamer invite"),
        (f"'{invite()}' ", "", ""),
    ],
    ids=["expired", "cut off", "wrong key", "extra letter", "in quotes"],
)
def test_invalid_invite_is_explained(
    gossamer: Gossamer, home: Home, ran: list[dict[str, Any]], line: str, expected: str, suggestion: str
) -> None:
    refused = gossamer("join", line)
    if not expected:
        assert refused.code == ExitCode.OK
        return
    assert refused.code == ExitCode.USAGE
    what, why, fix = refused.err.splitlines()
    assert (what.startswith("error "), expected in what) == (True, True)
    assert why.startswith("why ")
    assert suggestion in fix
    assert shown_nowhere(KEY, OTHER, text=refused.err)
    assert not home.swarm_key_file(RUN).exists()
    assert ran == []


def test_private_flag_creates_the_key_once(gossamer: Gossamer, home: Home, ran: list[dict[str, Any]]) -> None:
    gossamer("init")
    first = gossamer("run", "--run", RUN.hex(), "--private")
    assert "gossamer invite" in first.err
    assert stat.S_IMODE(home.swarm_key_file(RUN).stat().st_mode) == 0o600
    again = gossamer("run", "--run", RUN.hex(), "--private")
    assert "new" not in again.err
    assert ran[0]["key"] == ran[1]["key"] is not None
    home.remember_run(RUN)
    assert json.loads(gossamer("config", "paths", "--json").out)["swarm key"] == str(home.swarm_key_file(RUN))


def test_allow_list_comes_from_setting_or_option(
    gossamer: Gossamer, home: Home, ran: list[dict[str, Any]]
) -> None:
    gossamer("init")
    home.config_file.write_text(f'allow = ["{PEER}"]\n')
    friend = Identity.generate().peer
    gossamer("run", "--run", RUN.hex())
    gossamer("run", "--run", RUN.hex(), "--allow", friend)
    assert [each["config"].allow for each in ran] == [(PEER,), (friend,)]
    wrong = gossamer("run", "--run", RUN.hex(), "--allow", "not-a-peer-id")
    assert (wrong.code, "gossamer keys show" in wrong.err) == (ExitCode.CONFIG, True)


def test_private_invite_is_marked_as_secret(gossamer: Gossamer, node: FakeNode) -> None:
    for private in (False, True):
        node.status = status_of(0, private=private)
        result = gossamer("invite")
        assert result.out.startswith("gossamer:join/1/")
        assert ("secret" in result.err) == private
        assert "expires  2030-03-17 17:46 UTC" in result.err
        assert ("invite only" in gossamer("status").out) == private
    assert "expires  never" in gossamer("invite", "--expires", "never").err
    assert [request.expires_s for request in node.requests] == [7 * 86400, 7 * 86400, None]


def test_swarm_key_is_not_in_bundle_or_settings(
    gossamer: Gossamer, home: Home, ran: list[dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = ("key", "settings", "peers", "node")
    monkeypatch.setattr(registry, "CHECKS", {name: registry.CHECKS[name] for name in checks})
    line = invite(OTHER)
    gossamer("join", invite())
    home.remember_run(RUN)
    log = home.logs_folder / "node.log"
    log.write_text(
        f"user ran: gossamer join '{line}'\n" + json.dumps({"event": line, "secret": KEY.text}) + "\n"
    )
    result = gossamer("doctor", line, "--bundle", str(tmp_path / "report.zip"))
    with zipfile.ZipFile(tmp_path / "report.zip") as archive:
        contents = {name: archive.read(name).decode() for name in archive.namelist()}
    assert "logs/node.log" in contents
    shown = [gossamer("config", "show"), gossamer("config", "paths"), gossamer("config", "show", "--json")]
    output = "".join([*contents.values(), result.out, result.err, *(each.out + each.err for each in shown)])
    assert shown_nowhere(KEY, OTHER, text=output)
    assert str(home.swarm_key_file(RUN)) in contents["findings.json"]
