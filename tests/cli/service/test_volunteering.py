"""``invite --files``, ``volunteer`` and ``update``: what they ask, and in which order they act."""

import io
import json
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from gossamer.cli.checks import accelerator
from gossamer.cli.checks.finding import Finding
from gossamer.cli.commands import swarm_preview
from gossamer.cli.service import running, update, volunteer
from gossamer.common.errors import PeerUnreachable
from gossamer.installer import scripts
from gossamer.installer.installation import Installation, Source
from gossamer.node.home.folder import SPEC_FILE
from gossamer.p2p.identity.invite import Invite
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id
from tests.cli.fake_node import PEERS, status_of
from tests.sources import ROOT

INVITE = Invite(run=bytes(32), addresses=(f"/ip4/127.0.0.1/tcp/1/p2p/{PEERS[0]}",)).format()
FINDINGS = [
    Finding(check="a", level="ok", found="all is well"),
    Finding(check="b", level="warn", found="old driver"),
]
PURPOSE = 'Pour le breton "#> 🙂'
REPOSITORY = "https://example.org/gossamer"


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """Records what a command does to nodes and services."""
    steps = mock.MagicMock()
    steps.start.return_value.__enter__.return_value = mock.Mock(returncode=8, **{"poll.return_value": None})
    steps.start.return_value.__exit__.return_value = False
    monkeypatch.setattr(volunteer, "_start_joining", steps.start)
    monkeypatch.setattr(accelerator, "check_accelerator", mock.AsyncMock(return_value=FINDINGS))
    monkeypatch.setattr(volunteer, "stop_node", steps.stop)
    monkeypatch.setattr(volunteer.service, "install", steps.install)
    monkeypatch.setattr(volunteer.service, "is_available", lambda: True)
    monkeypatch.setattr(swarm_preview, "preview_swarm", mock.Mock(side_effect=PeerUnreachable("no answer")))
    for module in (volunteer, update):
        monkeypatch.setattr(module, "hand_over_node", steps.hand_over)
        monkeypatch.setattr(module, "await_node", steps.await_node)
    return steps


def names_of(steps: mock.Mock) -> list[str]:
    return [name for name, *_ in steps.method_calls]


def test_the_organiser_gets_a_page_and_a_file_for_each_system(gossamer, home, node) -> None:
    assert "--share-data" in gossamer("invite", "--files", "send", "--source", REPOSITORY).err
    spec = parse_run_spec((ROOT / "examples" / "demo.toml").read_text())
    home.run_folder(run_id(spec)).mkdir(parents=True)
    (home.run_folder(run_id(spec)) / SPEC_FILE).write_bytes(canonical_bytes(spec))
    home.remember_run(run_id(spec))
    options = "--files", "send", "--source", REPOSITORY, "--purpose", PURPOSE, "--contact", "a@example.org"
    answer = json.loads(gossamer("invite", *options, "--json").out)
    page, *files = (Path(name).read_text() for name in answer["files"])
    assert [(answer["invite"] in text, REPOSITORY in text) for text in files] == [(True, True)] * 3
    assert (answer["invite"] in page, PURPOSE in page) == (False, True)
    assert [scripts.about_in(text)[-2:] for text in files] == [[PURPOSE, "a@example.org"]] * 3
    assert all(Path(name).name in page for name in answer["files"][1:])
    manual = (ROOT / "docs" / "VOLUNTEERS.md").read_text()
    assert all(f"`{word.rstrip(',')}`" in manual for word in page.split() if word.startswith("~/."))


def test_a_volunteer_joins_and_then_the_service_takes_over(gossamer, steps, monkeypatch) -> None:
    Path("join.sh").write_bytes(
        scripts.joining("windows", Source(REPOSITORY), INVITE, [], [PURPOSE, "\x1b[2J"])
    )
    monkeypatch.setattr(sys, "stdin", io.StringIO("$(reboot)\n-Žofie O'Neil 李\nyes\n"))
    statuses = [
        None,
        None,
        status_of(0, phase="starting", tokens=0),
        status_of(0, tokens=0),
        status_of(0, peers=[]),
        status_of(0),
    ]
    monkeypatch.setattr(volunteer, "node_in", lambda _: statuses.pop(0))
    monkeypatch.setattr(volunteer, "POLL_S", 0)
    done = gossamer("volunteer", "join.sh")
    assert done.code == 0
    shown = [each in done.err for each in (PURPOSE, "old driver", "all is well", "\x1b")]
    assert shown == [True, True, False, False]
    assert (names_of(steps), statuses) == (["start", "hand_over", "install", "await_node"], [])
    _, invite, options = steps.start.call_args.args
    assert (invite.format(), options) == (INVITE, ["--display-name=-Žofie O'Neil 李"])


@pytest.mark.parametrize("typed", ["", "Bo\n", "Bo\nno\n"])
def test_nothing_happens_without_a_yes(gossamer, home, node, steps, monkeypatch, typed: str) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    assert gossamer("volunteer", INVITE).code == 1
    assert names_of(steps) == []


def test_a_failed_join_installs_no_service(gossamer, node, steps, monkeypatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("Bo\ny\n"))
    steps.start.return_value.__enter__.return_value.poll.return_value = 8
    assert gossamer("volunteer", INVITE).code == 8
    assert names_of(steps) == ["stop", "start"]


@pytest.fixture
def installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    installation = Installation(tmp_path / "gossamer-program")
    for commit in ("one", "two"):
        (installation.versions / commit).mkdir(parents=True)
        Source(REPOSITORY, commit).write(installation.versions / commit)
    installation.current_file.write_text("one")
    os.utime(installation.current_file, (0, 0))
    monkeypatch.setattr(sys, "prefix", str(installation.current()))
    return installation


def run_update(gossamer, node, monkeypatch, script: str, **environment: str):
    """Update with ``script`` in place of the installer, while a process with ``environment`` poses as the node."""
    monkeypatch.setattr(
        update.scripts, "installing", lambda *_, **__: f'cd "$XDG_DATA_HOME/gossamer-program"; {script}'
    )
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, env=environment) as process:
        node.status = status_of(0, pid=process.pid)
        return gossamer("update")


SWITCH = "printf two > current; touch -d '+1 minute' current"


@pytest.mark.parametrize(
    ("script", "code", "expected"),
    [("exit 1", 1, []), ("true", 0, []), (SWITCH, 0, ["hand_over", "await_node"])],
)
def test_a_service_is_restarted_only_for_a_new_version(
    gossamer, node, steps, installation, monkeypatch, script: str, code: int, expected: list[str]
) -> None:
    assert run_update(gossamer, node, monkeypatch, script, NOTIFY_SOCKET="@x").code == code
    assert names_of(steps) == expected
    assert running.lasting_command() == [str(installation.command())]


def test_any_other_node_resumes_here_with_its_environment(
    gossamer, node, steps, installation, monkeypatch
) -> None:
    installation.command().parent.mkdir()
    installation.command().write_text('#!/bin/sh\necho "new: $* $GOSSAMER_UPNP"\n')
    installation.command().chmod(0o755)
    assert "new: run false" in run_update(gossamer, node, monkeypatch, SWITCH, GOSSAMER_UPNP="false").out
    assert names_of(steps) == ["hand_over"]


def test_another_kind_of_installation_is_left_alone(gossamer) -> None:
    assert "as you installed it" in gossamer("update").err


def test_no_command_keeps_the_windows_launcher_open(gossamer, monkeypatch) -> None:
    monkeypatch.setattr(sys, "path", [r"C:\bin\gossamer.EXE", *(before := sys.path)])
    assert gossamer("version").code == 0
    assert sys.path == before
