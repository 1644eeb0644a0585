"""What a testnet says when its nodes do not do what they should; the nodes are none, and time is virtual."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import msgspec
import pytest
import trio
from rich.console import Console

from gossamer.cli.exit_codes import ExitCode, exit_code_of
from gossamer.cli.testnet.folder import Plan, TestnetError, held, lay_out
from gossamer.cli.testnet.live_view import PlainView
from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.cli.testnet.report import build_report
from gossamer.cli.testnet.supervisor import STALL_S_MAX, STARTUP_S_MAX, PickNode, Supervisor
from gossamer.node.home.folder import AlreadyRunning
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RunSpec
from tests.bare import returning
from tests.cli.fake_node import status_of


class Process(NodeProcess):
    """A node whose process is only said to run."""

    runs = True
    says: NodeStatus | None = None

    @property
    def up(self) -> bool:
        return self.runs

    async def look(self) -> None:
        if self.says is not None:
            self.status, self._answered = self.says, True

    def start(self, bootstrap: object) -> None:
        self.starts += 1


class Told(PlainView):
    """Remembers what is said."""

    def __init__(self) -> None:
        super().__init__(Console(quiet=True))
        self.said: list[str] = []

    def say(self, text: str) -> None:
        self.said.append(text)


@pytest.fixture
def supervisor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Supervisor:
    """Of two nodes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gossamer.cli.testnet.folder.NodeProcess", Process)
    folder = tmp_path / "mine"
    folder.mkdir()
    plan = Plan(folder, RunSpec(name="demo"), 2, 0, keep=False, kill_demo=False, fresh=False)
    supervisor = Supervisor(plan, Told(), reported=lambda _: None)
    supervisor._swarm, supervisor._alone = lay_out(plan)
    return supervisor


def write_log(node: NodeProcess, text: str) -> None:
    node.log_file.parent.mkdir(parents=True, exist_ok=True)
    node.log_file.write_text(text)


async def test_what_a_node_ended_with_is_what_the_testnet_says(
    supervisor: Supervisor, autojump_clock: object
) -> None:
    first, _ = supervisor._swarm
    first.runs = False  # type: ignore[attr-defined]
    write_log(
        first, "12:00 info starting\nerror there is no text in texts\nwhy   it is empty\nfix   add some\n"
    )
    with pytest.raises(TestnetError, match="node-1 ended while starting: there is no text in texts") as said:
        await supervisor._wait_for_answers(supervisor._swarm)
    assert (said.value.why, said.value.fix) == ("it is empty", "add some")
    write_log(first, "12:00 info starting\nKilled\n")
    with pytest.raises(TestnetError) as said:
        await supervisor._wait_for_answers(supervisor._swarm)
    assert "Killed" in said.value.why
    assert str(first.log_file) in said.value.fix


async def test_who_ends_last_while_starting_is_noticed(
    supervisor: Supervisor, autojump_clock: object
) -> None:
    first, last = supervisor._swarm
    first.says = status_of(1)  # type: ignore[attr-defined]

    async def end() -> None:
        await trio.sleep(0.1)  # While nobody looks.
        last.runs = False  # type: ignore[attr-defined]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(end)
        with pytest.raises(TestnetError, match="node-2 ended while starting"):
            await supervisor._wait_for_answers(supervisor._swarm)


async def test_nodes_that_do_not_get_up(supervisor: Supervisor, autojump_clock: object) -> None:
    with pytest.raises(TestnetError, match=f"nothing has moved for {STARTUP_S_MAX:.0f} s") as said:
        await supervisor._wait_for_answers(supervisor._swarm)
    assert said.value.fix == "start fewer, from the beginning: the same command with --fresh -n 1"
    with pytest.raises(TestnetError) as said:
        await supervisor._wait_for_answers(supervisor._swarm[:1])
    assert "its whole log" in said.value.fix, "fewer than one node are none"


async def test_nodes_that_stand_still_say_what_is_in_their_way(
    supervisor: Supervisor, autojump_clock: object
) -> None:
    for number, node in enumerate(supervisor._swarm):
        node.says = status_of(number)  # type: ignore[attr-defined]
    with pytest.raises(TestnetError, match=f"nothing has moved for {STALL_S_MAX:.0f} s") as said:
        await supervisor._watch_to_the_end()
    assert said.value.why == "no node says what stands in its way"
    node.says = msgspec.structs.replace(status_of(1), problem="the disk is full")  # type: ignore[attr-defined]
    with pytest.raises(TestnetError) as said:
        await supervisor._watch_to_the_end()
    assert said.value.why == "node-2: the disk is full"
    for node in supervisor._swarm:
        node.runs = False  # type: ignore[attr-defined]
    with pytest.raises(TestnetError, match="no node is left"):
        await supervisor._watch_to_the_end()


async def test_a_node_is_started_when_it_is_down(supervisor: Supervisor) -> None:
    start = supervisor._handlers()["start"]
    with pytest.raises(TestnetError, match="node-1 is running"):
        await start(PickNode(node=1))
    with pytest.raises(TestnetError, match="there is no node 3"):
        await start(PickNode(node=3))


async def test_nodes_that_stay_up_are_stopped_by_a_command_of_this_testnet(
    supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = build_report([], run_id="", seconds=1.0)
    plan = dataclasses.replace(supervisor._plan, keep=True, fresh=True)
    told = Told()
    kept = Supervisor(plan, told, reported=lambda _: kept._down.set())
    monkeypatch.setattr(kept, "_start_all", returning(None))
    monkeypatch.setattr(kept, "_watch_to_the_end", returning(None))
    monkeypatch.setattr(kept, "_collect", returning(report))
    monkeypatch.setattr(Process, "runs", False)
    with trio.fail_after(10):
        await kept.run()
    assert any("gossamer testnet down --dir mine" in text for text in told.said)


def test_a_folder_is_one_testnets_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with held(tmp_path / "mine"):
        with (
            pytest.raises(AlreadyRunning, match="a testnet is already running in mine") as said,
            held(tmp_path / "mine"),
        ):
            pass
        assert exit_code_of(said.value) == ExitCode.TAKEN
        assert "gossamer testnet down" in said.value.fix
        assert "gossamer stop" not in said.value.fix
