"""Output and exit codes of ``gossamer log show`` and ``gossamer log verify``."""

import json
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.folder import Home
from gossamer.node.status import LogStatus
from tests.cli.fake_node import PEERS, VERIFIED, FakeNode

pytestmark = pytest.mark.usefixtures("home")
Gossamer = Callable[..., Any]

LOG = LogStatus(
    log="ab" * 16,
    author=PEERS[1],
    incarnation=7,
    batches=12,
    records=1234,
    waiting=55,
    clock=999,
    last="cd" * 32,
    forked=True,
)


def test_show_prints_every_log(gossamer: Gossamer, node: FakeNode) -> None:
    assert "no probes yet" in gossamer("log", "show").out
    node.logs = [LOG, msgspec.structs.replace(LOG, author=PEERS[0], forked=False, records=9)]
    shown = gossamer("log", "show")
    assert shown.code == ExitCode.OK
    for part in (PEERS[1][-8:], "1,234", "55", "forked"):
        assert part in shown.out
    rows = json.loads(gossamer("log", "show", "--json").out)
    assert rows == msgspec.to_builtins(node.logs)


def test_verify_reports_what_was_checked(gossamer: Gossamer, node: FakeNode) -> None:
    shown = gossamer("log", "verify")
    assert shown.code == ExitCode.OK
    for part in (
        "12 verified",
        "300 probes",
        "1f" * 32,
        "match the logs",
        "gives the base weights",
        "all intact",
    ):
        assert part in shown.out
    assert json.loads(gossamer("log", "verify", "--json").out) == msgspec.to_builtins(VERIFIED)


@pytest.mark.parametrize(
    ("change", "text", "what"),
    [
        ({"counts_alike": False}, "DO NOT MATCH", "do not match"),
        (
            {"comes_back": False, "settled": 65_536},
            "DOES NOT GIVE the snapshot of 65,536",
            "do not match",
        ),
        ({"damaged": ["records/1-ab.cbor"]}, "records/1-ab.cbor damaged", "are damaged"),
    ],
)
def test_failed_verification_exits_with_check_failed(
    gossamer: Gossamer, home: Home, node: FakeNode, change: dict[str, Any], text: str, what: str
) -> None:
    home.remember_run(bytes(32))
    node.verification = msgspec.structs.replace(VERIFIED, **change)
    shown = gossamer("log", "verify")
    assert shown.code == ExitCode.CHECK_FAILED
    assert text in shown.out
    assert what in shown.err
    assert "fix" in shown.err
    as_json = gossamer("log", "verify", "--json")
    assert as_json.code == ExitCode.CHECK_FAILED
    assert json.loads(as_json.out) == msgspec.to_builtins(node.verification)
    error = json.loads(as_json.err)["error"]
    assert error["code"] == ExitCode.CHECK_FAILED
    assert what in error["what"]
    assert error["fix"]


@pytest.mark.parametrize("name", ["show", "verify"])
def test_log_commands_need_a_running_node(gossamer: Gossamer, name: str) -> None:
    """They query the node, and do not read the files of a stopped one."""
    stopped = gossamer("log", name)
    assert stopped.code == ExitCode.NO_DAEMON
    assert stopped.out == ""
    assert "no node is running" in stopped.err
    error = json.loads(gossamer("log", name, "--json").err)["error"]
    assert error["code"] == ExitCode.NO_DAEMON
    assert error["fix"]
