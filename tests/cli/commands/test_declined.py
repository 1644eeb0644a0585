"""How the CLI shows requests that a node rejects, using the real handlers on a stub node."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.views.top import TopHistory, snapshot_line
from gossamer.node.daemon.handlers import NodeHandlers
from gossamer.node.daemon.rendezvous_daemon import RendezvousHandlers
from gossamer.node.home.folder import Home
from gossamer.node.one_byte.one_byte_node import OneByteNode
from gossamer.node.weights.gossip_node import GossipNode
from tests.cli import fake_node
from tests.texts.commands import command_problem, commands_in

Gossamer = Any


def commands_of(kind: type, **attributes: object) -> NodeHandlers:
    """Return the handlers of a stub node that has only ``attributes``."""
    node: Any = kind.__new__(kind)
    for name, value in attributes.items():
        setattr(node, name, value)
    return NodeHandlers(node, SimpleNamespace(), SimpleNamespace(), "")  # type: ignore[arg-type]


def declined(gossamer: Gossamer, home: Home, method: str, handler: Any, *arguments: str) -> str:
    """Run a command against ``handler`` and return its error, after checking that the suggested fix is valid."""
    with fake_node.running(home, {method: handler}):
        result = gossamer(*arguments)
    assert result.code != ExitCode.OK
    assert [line.split()[0] for line in result.err.splitlines()[-3:]] == ["error", "why", "fix"], result.err
    assert [command_problem(command) for command in commands_in(result.err.splitlines()[-1])] in (
        [""],
        ["", ""],
        [],
    )
    return result.err


def test_commands_of_the_other_mode_are_rejected(gossamer: Gossamer, home: Home) -> None:
    one_byte = commands_of(OneByteNode)
    assert "nothing to merge in one-byte mode" in declined(
        gossamer, home, "merge_now", one_byte.merge_now, "merge", "now"
    )
    gossip = commands_of(GossipNode)
    assert "no probe logs" in declined(gossamer, home, "logs", gossip.logs, "log", "show")
    one_byte = commands_of(OneByteNode, is_loaded=False)
    assert "still loading" in declined(gossamer, home, "logs", one_byte.logs, "log", "show")


def test_rendezvous_rejects_model_commands(gossamer: Gossamer, home: Home) -> None:
    rendezvous = RendezvousHandlers.__new__(RendezvousHandlers)
    assert "it holds no model" in declined(gossamer, home, "sample", rendezvous.decline, "sample")


def test_merge_now_times_out_without_a_quorum(
    gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    from gossamer.node.weights.merges import MergeTracker

    monkeypatch.setattr("gossamer.node.daemon.handlers.MERGE_NOW_TIMEOUT_S", 0.01)
    merges = MergeTracker.__new__(MergeTracker)
    merges.last = None
    merges._merger = SimpleNamespace(head_height=0, merge_now=lambda: None, problem="", waiting="")  # type: ignore[assignment]
    merges._progress = SimpleNamespace(wait=trio.sleep_forever)  # type: ignore[assignment]
    node = commands_of(GossipNode, merges=merges)
    error = declined(gossamer, home, "merge_now", node.merge_now, "merge", "now")
    assert "no merge was committed" in error
    assert "too few members answered" in error


def test_merged_weights_are_unavailable_before_the_first_merge(gossamer: Gossamer, home: Home) -> None:
    node = commands_of(
        GossipNode,
        merge_host=SimpleNamespace(global_weights=None),
        live=SimpleNamespace(in_background=trio.to_thread.run_sync),
    )
    error = declined(gossamer, home, "evaluate", node.evaluate, "eval", "--which", "anchor")
    assert "there is no merged model yet" in error


def test_incomparable_runs_are_rejected(gossamer: Gossamer, tmp_path: Path) -> None:
    (tmp_path / "more").mkdir()
    one_byte = tmp_path / "a.toml"
    one_byte.write_text('name = "a"\ninit = "shared"\n[one_byte]\nstep_size = 1e-2\n')
    (tmp_path / "more" / "a.toml").write_text('name = "b"\n')
    twice = gossamer("sim", "compare", str(one_byte), str(tmp_path / "more" / "a.toml"))
    assert (twice.code, "the same name" in twice.err) == (ExitCode.USAGE, True)
    assert "no merges to schedule" in gossamer("sim", "compare", str(one_byte)).err


def test_top_line_includes_the_problem() -> None:
    moment = TopHistory().add(fake_node.status_of(0, problem="the disk is full"))
    assert snapshot_line(moment).endswith("! the disk is full")


def test_control_socket_of_another_user_is_explained(
    gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_: str) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(trio, "open_unix_socket", refuse)
    result = gossamer("status")
    assert "cannot open the control socket" in result.err
    assert "as that user, or as root" in result.err


def test_unusable_socket_path_is_explained(home: Home, tmp_path: Path) -> None:
    from gossamer.common.errors import GossamerError
    from gossamer.node.daemon.control.socket import serve_control

    with pytest.raises(GossamerError, match="cannot listen on") as error:
        trio.run(serve_control, tmp_path / "nowhere" / "control.sock", {})
    assert "--home PATH" in error.value.fix
