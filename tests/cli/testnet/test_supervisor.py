"""The supervisor's errors for misbehaving nodes, tested with fake processes in virtual time."""

import dataclasses
from pathlib import Path

import msgspec
import pytest
import trio
from rich.console import Console

from gossamer.cli.exit_codes import ExitCode, exit_code_of
from gossamer.cli.testnet.folder import TestnetError, lock_folder
from gossamer.cli.testnet.live_view import PlainView
from gossamer.cli.testnet.members import prepare_nodes
from gossamer.cli.testnet.methods import PickNode
from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.cli.testnet.report import build_report
from gossamer.cli.testnet.supervisor import STALL_S_MAX, STARTUP_S_MAX, Supervisor
from gossamer.node.home.folder import AlreadyRunning
from gossamer.training.spec.run_spec import RunSpec
from tests.bare import async_returning
from tests.cli.fake_node import status_of
from tests.cli.testnet.fake_process import FakeProcess


class RecordingView(PlainView):
    """Records the printed lines."""

    def __init__(self) -> None:
        super().__init__(Console(quiet=True))
        self.lines: list[str] = []

    def print_line(self, text: str) -> None:
        self.lines.append(text)


@pytest.fixture
def supervisor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Supervisor:
    """A supervisor of two fake nodes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gossamer.cli.testnet.members.NodeProcess", FakeProcess)
    folder = tmp_path / "mine"
    folder.mkdir()
    plan = LaunchPlan(folder, RunSpec(name="demo"), 2, 0, keep=False, kill_demo=False, fresh=False)
    supervisor = Supervisor(plan, RecordingView(), reported=lambda _: None)
    supervisor._swarm, supervisor._alone = prepare_nodes(plan)
    return supervisor


def write_log(node: NodeProcess, text: str) -> None:
    node.log_file.parent.mkdir(parents=True, exist_ok=True)
    node.log_file.write_text(text)


async def test_startup_error_of_a_node_is_passed_on(supervisor: Supervisor, autojump_clock: object) -> None:
    first, _ = supervisor._swarm
    first.runs = False  # type: ignore[attr-defined]
    fields = '{"code":3,"what":"there is no text in texts","why":"it is empty","fix":"add some"}'
    write_log(first, f'12:00 info starting\n{{"error":{fields}}}\n')
    with pytest.raises(
        TestnetError, match="node-1 ended while starting: there is no text in texts"
    ) as raised:
        await supervisor._wait_until_started(supervisor._swarm)
    assert (raised.value.why, raised.value.fixes[0]) == ("it is empty", "add some")
    write_log(first, "12:00 info starting\nKilled\n")
    with pytest.raises(TestnetError) as raised:
        await supervisor._wait_until_started(supervisor._swarm)
    assert "Killed" in raised.value.why
    assert str(first.log_file) in raised.value.fix


async def test_exit_of_the_last_starting_node_is_detected(
    supervisor: Supervisor, autojump_clock: object
) -> None:
    first, last = supervisor._swarm
    first.reported_status = status_of(1)  # type: ignore[attr-defined]

    async def end() -> None:
        await trio.sleep(0.1)  # Between two polls.
        last.runs = False  # type: ignore[attr-defined]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(end)
        with pytest.raises(TestnetError, match="node-2 ended while starting"):
            await supervisor._wait_until_started(supervisor._swarm)


async def test_startup_stall_is_an_error(supervisor: Supervisor, autojump_clock: object) -> None:
    with pytest.raises(TestnetError, match=f"did not start.* {STARTUP_S_MAX:.0f} s") as raised:
        await supervisor._wait_until_started(supervisor._swarm)
    assert raised.value.fix.endswith("--fresh -n 1")
    with pytest.raises(TestnetError) as raised:
        await supervisor._wait_until_started(supervisor._swarm[:1])
    assert str(supervisor._swarm[0].log_file) in raised.value.fix, "cannot suggest fewer than one node"


async def test_stall_error_lists_the_problems_of_the_nodes(
    supervisor: Supervisor, autojump_clock: object
) -> None:
    for number, node in enumerate(supervisor._swarm):
        node.reported_status = status_of(number)  # type: ignore[attr-defined]
    with pytest.raises(TestnetError, match=f"stalled.* {STALL_S_MAX:.0f} s") as raised:
        await supervisor._watch_until_finished()
    assert raised.value.why == "no node reports a problem"
    node.reported_status = msgspec.structs.replace(status_of(1), problem="the disk is full")  # type: ignore[attr-defined]
    with pytest.raises(TestnetError) as raised:
        await supervisor._watch_until_finished()
    assert raised.value.why == "node-2: the disk is full"
    for node in supervisor._swarm:
        node.runs = False  # type: ignore[attr-defined]
    with pytest.raises(TestnetError, match="all nodes have exited"):
        await supervisor._watch_until_finished()


async def test_start_rejects_a_running_or_unknown_node(supervisor: Supervisor) -> None:
    start = supervisor._handlers()["start"]
    with pytest.raises(TestnetError, match="node-1 is running"):
        await start(PickNode(node=1))
    with pytest.raises(TestnetError, match="there is no node 3"):
        await start(PickNode(node=3))


async def test_keep_suggests_the_down_command_for_this_folder(
    supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = build_report([], run_id="", seconds=1.0)
    plan = dataclasses.replace(supervisor._plan, keep=True, fresh=True)
    view = RecordingView()
    keeping = Supervisor(plan, view, reported=lambda _: keeping._down.set())
    monkeypatch.setattr(keeping, "_start_all", async_returning(None))
    monkeypatch.setattr(keeping, "_watch_until_finished", async_returning(None))
    monkeypatch.setattr(keeping, "_collect", async_returning(report))
    monkeypatch.setattr(FakeProcess, "runs", False)
    with trio.fail_after(10):
        await keeping.run()
    assert any("gossamer testnet down --dir mine" in text for text in view.lines)


def test_folder_is_locked_by_one_testnet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with lock_folder(tmp_path / "mine"):
        with (
            pytest.raises(AlreadyRunning, match="a testnet is already running in mine") as raised,
            lock_folder(tmp_path / "mine"),
        ):
            pass
        assert exit_code_of(raised.value) == ExitCode.TAKEN
        assert "gossamer testnet down" in raised.value.fix
        assert "gossamer stop" not in raised.value.fix
