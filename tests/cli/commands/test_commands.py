"""Output and exit codes of complete command lines, run against a fake node."""

import errno
import io
import ipaddress
import json
import os
import re
import stat
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gossamer.cli.commands import control
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import _command_target, main
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import Evaluate, HandOver, MakeInvite, Stop
from gossamer.node.home.folder import Home
from gossamer.node.model.chat_request import Sample
from gossamer.node.model.export_request import Export
from gossamer.node.status import StewardStatus, WeightsDownload
from tests.cli.fake_node import MERGE, PEERS, FakeNode, status_of

pytestmark = pytest.mark.usefixtures("home")
Gossamer = Any
UNUSED_PID = 2**30
"""Higher than any kernel's maximum."""


def test_help_lists_every_command(gossamer: Gossamer) -> None:
    shown = gossamer("--help")
    assert shown.code == 0
    names = (
        "init run join swarms advertise train invite stop status top peers merge export eval sample testnet sim doctor"
        " service config keys version help"
    )
    for name in names.split():
        assert f" {name} " in shown.out


def test_init_is_idempotent(gossamer: Gossamer, home: Home) -> None:
    first = gossamer("init")
    assert first.code == 0
    assert "created" in first.out
    assert stat.S_IMODE(home.identity_file.stat().st_mode) == 0o600
    again = json.loads(gossamer("init", "--json").out)
    assert again["created"] == {"identity": False, "config": False}
    assert again["peer"] in first.out
    assert json.loads(gossamer("--json", "keys", "show").out)["peer"] == again["peer"]


def test_home_option_works_before_and_after_the_command(gossamer: Gossamer, tmp_path: Path) -> None:
    for number, arguments in enumerate([("--home", "X", "init"), ("init", "--home", "X")]):
        folder = str(tmp_path / f"other-{number}")
        assert gossamer(*(folder if word == "X" else word for word in arguments)).code == 0
        assert Path(folder, "identity.key").exists()


def test_empty_path_is_rejected(gossamer: Gossamer, tmp_path: Path) -> None:
    """This happens with ``--home "$NODE"`` if NODE is unset."""
    refused = gossamer("init", "--home", "")
    assert refused.code == ExitCode.USAGE
    assert "is empty" in refused.err
    assert not (tmp_path / "identity.key").exists()


def test_status_on_one_screen_and_as_json(gossamer: Gossamer, node: FakeNode) -> None:
    text = gossamer("status").out
    for part in (
        "node-1 (AAAAAAAA)",
        "50% of the run, 50 steps taken here",
        "loss 2.7500",
        "variance 0.50 -> 1.00",
        "hash 2",
        "banned",
    ):
        assert part in text
    shown = json.loads(gossamer("status", "--json").out)
    assert shown["schema"] == 1
    assert shown["peer"] == PEERS[0]


@pytest.mark.parametrize("flag", [("--device", "cpu"), ("--data", "texts"), ("--no-linger",)])
def test_rendezvous_rejects_training_options(gossamer: Gossamer, flag: tuple[str, ...]) -> None:
    for command in [("run",), ("join", "gossamer:join/1/x")]:
        refused = gossamer(*command, "--bootstrap-only", *flag)
        assert refused.code == ExitCode.USAGE
        assert f"leave out {flag[0]}" in refused.err


def test_rendezvous_cannot_start_a_hugging_face_run(gossamer: Gossamer, tmp_path: Path) -> None:
    gossamer("init")
    spec = tmp_path / "run.toml"
    spec.write_text(
        'name = "tuned"\ninit = "shared"\n[model]\nkind = "huggingface"\nname = "distilbert/distilgpt2"\n'
    )
    refused = gossamer("run", "--run", str(spec), "--bootstrap-only")
    assert refused.code == ExitCode.FAILED
    assert "gossamer join 'INVITE' --bootstrap-only" in refused.err


def test_peers_lists_connected_members_first(gossamer: Gossamer, node: FakeNode) -> None:
    lines = gossamer("peers").out.splitlines()
    assert [line.split()[0] for line in lines] == ["peer", "BBBBBBBB", "CCCCCCCC"]
    assert "hash" in lines[2]


def test_hand_over_waits_for_the_process_to_exit(
    gossamer: Gossamer, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.status = status_of(0, pid=UNUSED_PID)
    gone = gossamer("stop", "--hand-over")
    assert (gone.code, "gossamer run " in gone.out) == (ExitCode.OK, True)
    assert "unfinished merge" in gone.out
    assert [type(request) for request in node.requests] == [HandOver]
    monkeypatch.setattr(control, "EXIT_S_MAX", 0.3)
    node.status = status_of(0, pid=os.getpid())
    still_there = gossamer("stop", "--hand-over")
    assert (still_there.code, f"kill -9 {os.getpid()}" in still_there.err) == (ExitCode.FAILED, True)


def test_now_and_hand_over_are_mutually_exclusive(gossamer: Gossamer, node: FakeNode) -> None:
    assert gossamer("stop", "--now", "--hand-over").code == ExitCode.USAGE
    assert node.requests == []


def test_finish_says_whether_more_members_must_ask(gossamer, node):
    assert "ends as soon as" in gossamer("finish", "--now").out
    assert "1 more member" in gossamer("finish", "--cancel").out
    assert "ends within 6h" in gossamer("finish", "--in", "6h").out


@pytest.mark.parametrize(("remaining_s", "is_idle"), [(720.0, True), (7 * 86400.0, False), (None, False)])
def test_a_deadline_after_the_planned_end_is_not_shown_as_the_end(gossamer, node, remaining_s, is_idle):
    stewards = StewardStatus(peers=[PEERS[0]], ends_in_s=7 * 86400.0)
    node.status = status_of(0, remaining_s=remaining_s, stewards=stewards)
    assert ("cannot lengthen" in gossamer("finish", "--in", "7d").err) == is_idle
    shown = gossamer("status").out
    assert ("cannot lengthen" in shown, "the run ends in 7d" in shown) == (is_idle, not is_idle)


@pytest.mark.parametrize("options", ["--in 6h --cancel", "--in 6h --now", "--now --cancel"])
def test_finish_refuses_options_that_contradict_each_other(gossamer, node, options):
    assert gossamer("finish", *options.split()).code == ExitCode.USAGE


def test_plain_finish_says_when_the_run_ends_and_how_to_end_it_at_once(gossamer, node):
    out = gossamer("finish").out
    assert "ends within 12m" in out
    assert "gossamer finish --now" in out


def test_a_rejected_choice_lists_the_others(gossamer: Gossamer) -> None:
    assert "'--which': 'foo' is not one of 'merged'" in gossamer("chat", "--which", "foo").err


def test_merge_export_eval_sample_invite_stop(gossamer: Gossamer, node: FakeNode, tmp_path: Path) -> None:
    assert MERGE.weights_hash in gossamer("merge", "now").out
    assert "2.1250" in gossamer("eval", "--bytes", "1000").out
    assert gossamer("sample", "def ", "--count", "9").out == "[red]self[/red] = None\n"
    assert gossamer("invite", "--expires", "7d").out.startswith("gossamer:join/1/abc?peer=/ip4/")
    assert gossamer("export", "--out", "m.safetensors", "--which", "live").code == 0
    assert gossamer("stop", "--now").code == 0
    assert node.requests == [
        Evaluate(bytes_max=1000),
        Sample(prompt="def ", count=9),
        MakeInvite(peers=6, expires_s=7 * 86400),
        Export(path=str(tmp_path / "m.safetensors"), which="live"),
        Stop(now=True),
    ]


@pytest.mark.parametrize(
    ("address", "warned"),
    [
        ("/ip4/127.0.0.1/tcp/1", True),
        ("/ip6/::1/tcp/1", True),
        ("/ip6/2001:db8::7/tcp/1", False),
        ("/ip4/127.0.0.1/tcp/1/p2p/X&peer=/ip4/192.0.2.7/tcp/1", False),
    ],
)
def test_loopback_only_invite_gives_a_warning(
    gossamer: Gossamer, node: FakeNode, monkeypatch: pytest.MonkeyPatch, address: str, warned: bool
) -> None:
    """On an IPv6-only host, a node that listens on IPv4 has only a loopback address."""
    node.address = address
    for ips, advice in [
        ({}, "connect this machine to a network"),
        ({6: "2001:db8::1"}, "gossamer run --listen /ip6/::/tcp/4100"),
        ({4: "192.0.2.1", 6: "2001:db8::1"}, "gossamer run --listen /ip4/0.0.0.0/tcp/4100"),
    ]:
        addresses = {family: [ipaddress.ip_address(ips.get(family, "127.0.0.1"))] for family in (4, 6)}
        monkeypatch.setattr("gossamer.p2p.libp2p.tcp.listening.interface_ips", addresses.__getitem__)
        shown = gossamer("invite")
        assert (shown.code, advice in shown.err) == (ExitCode.OK, warned)


def test_export_to_a_private_tmp_fails(
    gossamer: Gossamer, node: FakeNode, home: Home, tmp_path: Path
) -> None:
    """A system service has a private /tmp. A file from an earlier export must not be mistaken for the new one."""
    export = ("export", "--which", "live", "--out", "m.safetensors")
    for node.has_private_tmp, code in [
        (True, ExitCode.FAILED),
        (False, ExitCode.OK),
        (True, ExitCode.FAILED),
    ]:
        shown = gossamer(*export)
        assert shown.code == code
        assert ("wrote    " in shown.out) is (code == ExitCode.OK)
        again = f"gossamer export --which live --out {home.data_folder}/"
        assert (again in shown.err) is (code == ExitCode.FAILED)


def test_repeated_export_to_a_folder_succeeds(gossamer: Gossamer, node: FakeNode, tmp_path: Path) -> None:
    """Overwriting a file does not change the folder's modification time."""
    (tmp_path / "models").mkdir()
    node.has_private_tmp = False
    for _ in range(2):
        assert gossamer("export", "--which", "live", "--out", "models").code == ExitCode.OK


def test_merge_preview_reports_the_gain(gossamer: Gossamer, node: FakeNode) -> None:
    shown = gossamer("merge", "preview").out
    assert "2.2500" in shown
    assert "2.5000, the mean of 2 models" in shown
    assert "+0.2500: a merge would lower" in shown
    node.preview = msgspec.structs.replace(node.preview, merged=3.0)
    assert "-0.5000: the models have drifted too far apart" in gossamer("merge", "preview").out
    assert json.loads(gossamer("merge", "preview", "--json").out)["merged"] == 3.0


def test_error_is_three_lines_on_stderr_without_traceback(gossamer: Gossamer, node: FakeNode) -> None:
    shown = gossamer("export", "--out", "m.safetensors")
    assert shown.code == ExitCode.FAILED
    assert shown.out == ""
    assert shown.err.splitlines() == [
        "error there is no merged model yet",
        "why   none was made",
        "fix   gossamer merge now",
    ]
    as_json = gossamer("export", "--out", "m.safetensors", "--json")
    assert json.loads(as_json.err)["error"]["fix"] == "gossamer merge now"
    assert "Traceback" in gossamer("export", "--out", "m.safetensors", "--debug").err


def test_no_node_exits_with_code_4(gossamer: Gossamer) -> None:
    for command in (
        ["status"],
        ["peers"],
        ["stop"],
        ["merge", "now"],
        ["testnet", "kill", "1"],
        ["testnet", "down"],
    ):
        shown = gossamer(*command)
        assert shown.code == ExitCode.NO_DAEMON, command
        assert "gossamer" in shown.err.splitlines()[-1]


def test_init_can_be_retried_after_a_full_disk(
    gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", full)
        shown = gossamer("init")
    assert shown.code == ExitCode.DISK
    assert f"df -h {home.data_folder}" in shown.err
    assert gossamer("init").code == ExitCode.OK
    assert gossamer("keys", "show").code == ExitCode.OK


@pytest.mark.parametrize("encoding", ["iso-8859-1", "ascii"])
def test_unencodable_characters_are_replaced(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    node.status = status_of(0, name="größe", arrival=WeightsDownload(received=5, total=10, holders=["x"]))

    def shown(*arguments: str) -> bytes:
        with io.TextIOWrapper(io.BytesIO(), encoding=encoding) as stdout:
            monkeypatch.setattr(sys, "stdout", stdout)
            assert main(arguments) == ExitCode.OK
            stdout.flush()
            return stdout.buffer.getvalue()  # type: ignore[attr-defined]

    assert b"??????????  5 B of 10 B, from 1 member" in shown("status")
    assert json.loads(shown("status", "--json").decode())["name"] == "größe"


def test_unresponsive_node_is_reported_with_its_pid(gossamer: Gossamer, home: Home) -> None:
    with home.lock():
        for command in ("status", "stop", "top"):
            shown = gossamer(command)
            assert shown.code == ExitCode.NO_DAEMON
            assert f"(process {os.getpid()})" in shown.err
            assert f"kill {os.getpid()}" in shown.err


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["statu"], ExitCode.USAGE, "Did you mean 'status'"),
        (["merge", "noww"], ExitCode.USAGE, "gossamer merge --help"),
        (["join"], ExitCode.USAGE, "INVITE"),
        (["run", "--fast"], ExitCode.USAGE, "--fast"),
        (["sample", "--count", "0"], ExitCode.USAGE, "--count"),
        (["invite", "--expires", "soon"], ExitCode.USAGE, "7d"),
        (["eval", "--which", "other"], ExitCode.USAGE, "anchor"),
        (["export", "--out", "x", "--quantize", "q8_0"], ExitCode.USAGE, ".gguf"),
        (["export", "--out", "x", "--dtype", "fp8"], ExitCode.USAGE, "bf16"),
        (["join", "gossamer:join/1/nonsense"], ExitCode.USAGE, "in quotes"),
        (["join", "https://example.org/"], ExitCode.USAGE, "not an invite"),
        (["join", "a" * 64], ExitCode.USAGE, "--bootstrap ADDR"),
        (["run"], ExitCode.CONFIG, "gossamer init"),
        (["run", "--run", "absent.toml"], ExitCode.CONFIG, "absent.toml"),
        (["run", "--run", "z" * 64], ExitCode.CONFIG, "z" * 64),
        (["run", "--part", "5/4"], ExitCode.CONFIG, "--part"),
        (["config", "check", "absent.toml"], ExitCode.CONFIG, "absent.toml"),
        (["keys", "show"], ExitCode.CONFIG, "gossamer init"),
        (["testnet", "logs"], ExitCode.FAILED, "gossamer testnet up"),
        (["help", "everything"], ExitCode.USAGE, "exit-codes"),
    ],
)
def test_mistakes_get_an_exit_code_and_a_fix(
    gossamer: Gossamer, arguments: list[str], code: ExitCode, expected: str
) -> None:
    shown = gossamer(*arguments)
    assert shown.code == code
    assert expected in shown.err
    assert [line.split()[0] for line in shown.err.splitlines()] == ["error", "why", "fix"]
    as_json = json.loads(gossamer(*arguments, "--json").err)["error"]
    assert as_json["code"] == code
    assert all(as_json[part] for part in ("what", "why", "fix"))


@pytest.mark.parametrize(
    "address",
    [
        "nonsense",
        "0.0.0.0:4100",
        "/dns4/localhost",
        "/dns4/localhost/udp/4100",
        "/ip4/127.0.0.1/tcp/70000",
        "/ip4/192.0.2.250/tcp/0",
    ],
)
def test_invalid_listen_address_is_a_config_error(
    gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, address: str
) -> None:
    monkeypatch.setattr("gossamer.node.daemon.monitoring.logs.set_up_logging", lambda *_, **__: None)
    (tmp_path / "run.toml").write_text('name = "mine"\nrecipe = 6\n')
    gossamer("init")
    shown = gossamer("run", "--run", "run.toml", "--listen", address)
    assert shown.code == ExitCode.CONFIG
    assert [line.split()[0] for line in shown.err.splitlines()] == ["error", "why", "fix"]
    assert address in shown.err
    assert "/ip4/0.0.0.0/tcp/4100" in shown.err


def test_undialable_announce_address_is_rejected(
    gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("gossamer.node.daemon.monitoring.logs.set_up_logging", lambda *_, **__: None)
    (tmp_path / "run.toml").write_text('name = "mine"\nrecipe = 6\n')
    gossamer("init")
    home.config_file.write_text('announce = ["/ip4/0.0.0.0/tcp/4100"]\n')
    shown = gossamer("run", "--run", "run.toml", "--listen", "/ip4/127.0.0.1/tcp/0")
    assert shown.code == ExitCode.CONFIG
    assert [line.split()[0] for line in shown.err.splitlines()] == ["error", "why", "fix"]


def test_out_of_memory_is_not_reported_as_a_bug(gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch) -> None:
    class OutOfMemoryError(RuntimeError):
        """Has the same name as torch's error."""

    def load(_: object) -> None:
        raise ExceptionGroup("tasks", [OutOfMemoryError("CUDA out of memory")])

    monkeypatch.setattr("gossamer.p2p.identity.keys.Identity.load", load)
    shown = gossamer("keys", "show")
    assert "out of memory" in shown.err
    assert "bug" not in shown.err


def test_advice_to_a_testnet_node_names_its_own_settings_file(tmp_path: Path) -> None:
    home = tmp_path / "swarm" / "node-1"
    target = _command_target(["run", "--home", str(home), "--parent", "1"])
    assert str(home / "config.toml") in target.adapt("set base_precision = bf16 in config.toml")


def test_unexpected_error_writes_a_traceback_file(
    gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("gossamer.p2p.identity.keys.Identity.load", lambda _: 1 / 0)
    shown = gossamer("keys", "show")
    assert shown.code == ExitCode.FAILED
    assert "this is a bug in gossamer" in shown.err
    (trace,) = tmp_path.glob("gossamer-error-*.txt")
    assert "ZeroDivisionError" in trace.read_text()
    assert trace.name in shown.err
    with monkeypatch.context() as patched:
        patched.setattr("tempfile.tempdir", str(tmp_path / "not there"))
        shown = gossamer("keys", "show")
    assert (shown.code, "--debug" in shown.err) == (ExitCode.FAILED, True)


def test_errors_in_exception_groups_are_unwrapped(
    gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: Path) -> None:
        raise ExceptionGroup("nursery", [ExceptionGroup("nursery", [GossamerError("the port is taken")])])

    monkeypatch.setattr("gossamer.p2p.identity.keys.Identity.load", fail)
    assert gossamer("keys", "show").err == "error the port is taken\n"


def test_config_show_reports_origins(gossamer: Gossamer, home: Home) -> None:
    gossamer("init")
    home.config_file.write_text("threads = 3\n")
    shown = json.loads(gossamer("config", "show", "--json").out)
    assert shown["threads"] == {"value": 3, "origin": f"{home.config_file}:1"}
    assert shown["device"] == {"value": "auto", "origin": "default"}
    assert shown["compile"] == {"value": False, "origin": "default"}
    home.config_file.write_text("thread = 3\n")
    broken = gossamer("config", "check")
    assert broken.code == ExitCode.CONFIG
    assert "did you mean threads?" in broken.err


def test_config_show_lists_settings_when_the_file_is_invalid(gossamer: Gossamer, home: Home) -> None:
    """The error points to ``config show``, so that command must do more than repeat the error."""
    gossamer("init")
    home.config_file.write_text("flavour = 1\n")
    advised = gossamer("status")
    assert advised.code == ExitCode.NO_DAEMON
    broken = gossamer("run", "--run", "ab" * 32)
    assert "gossamer config show" in broken.err
    shown = gossamer("config", "show")
    assert (shown.code, "unknown setting 'flavour'" in shown.err) == (ExitCode.CONFIG, True)
    assert re.search(r"^threads +.* +CPU threads", shown.out, re.MULTILINE), shown.out
    assert gossamer("config", "show", "--json").out == ""


def test_config_check_reads_a_spec(gossamer: Gossamer, tmp_path: Path) -> None:
    (tmp_path / "spec.toml").write_text('name = "mine"\n[train]\nsteps = 7\n')
    shown = json.loads(gossamer("config", "check", "spec.toml", "--json").out)
    assert len(shown["run_id"]) == 64
    (tmp_path / "spec.toml").write_text('name = "mine"\n[train]\nstep = 7\n')
    assert "did you mean steps?" in gossamer("config", "check", "spec.toml").err


def test_limits_paths_version_and_exit_codes_are_printed(gossamer: Gossamer, home: Home) -> None:
    assert json.loads(gossamer("config", "limits", "--json").out)["frame_bytes_max"] == 1 << 20
    assert str(home.identity_file) in gossamer("config", "paths").out
    assert "gossamer" in json.loads(gossamer("version", "--json").out)
    assert gossamer("--version").out == gossamer("version").out
    codes = json.loads(gossamer("help", "exit-codes", "--json").out)
    assert codes["4"] == "no node is running in this home"


@pytest.mark.parametrize(
    ("arguments", "fix"),
    [
        (["run", "--bootstrap"], "gossamer run --help"),
        (["--no-color", "run", "--part"], "gossamer run --help"),
        (["--quiet", "testnet", "up", "--dir"], "gossamer testnet up --help"),
    ],
)
def test_missing_option_value_is_a_usage_error(gossamer: Gossamer, arguments: list[str], fix: str) -> None:
    shown = gossamer(*arguments)
    assert shown.code == ExitCode.USAGE
    assert [line.split()[0] for line in shown.err.splitlines()] == ["error", "why", "fix"]
    assert arguments[-1] in shown.err
    assert fix in shown.err


def test_paths_with_brackets_or_tilde_are_handled(gossamer: Gossamer, tmp_path: Path) -> None:
    """rich treats brackets as markup, and shells do not expand a tilde after an equals sign."""
    file, home = tmp_path / "run [draft].toml", tmp_path / "Größe [old]"
    for command in [("train", "new", str(file)), ("init", "--home", str(home))]:
        assert "[" in (shown := gossamer(*command).out)
        assert str(home if "init" in command else file) in shown.replace("\n", "")
    refused = gossamer("init", "--home=~no-such-user/x")
    assert (refused.code, "there is no user no-such-user" in refused.err) == (ExitCode.USAGE, True)


def test_private_and_public_are_mutually_exclusive(gossamer: Gossamer, home: Home, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('name = "mine"\nrecipe = 6\n')
    gossamer("init")
    refused = gossamer("run", "--run", "run.toml", "--private", "--public")
    assert (refused.code, "leave out --private" in refused.err) == (ExitCode.USAGE, True)
    assert not [*home.data_folder.rglob("swarm.key")]
