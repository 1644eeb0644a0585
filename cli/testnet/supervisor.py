"""Supervisor: a testnet from its first process to its last. Starts nodes, watches them, never leaves one behind.

Owns the order of things, in ``run``, which opens the one nursery: start all, watch them to the end, report, stop all.
While a testnet runs, this process answers on a control socket too, so ``gossamer testnet kill`` in another terminal
ends a node that stays a child of this one. A single process is ``cli.testnet.node_process``'s, the folder
``cli.testnet.folder``'s; drawing and judging are left to ``cli.testnet.live_view`` and ``cli.testnet.report``.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import partial
from typing import Any

import msgspec
import trio

from gossamer.cli.testnet.dashboard import NodesShown
from gossamer.cli.testnet.folder import Plan, TestnetError, held, lay_out, place_for_merged, supervisor_home
from gossamer.cli.testnet.live_view import NodeRow, View
from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.cli.testnet.report import Report, build_report, with_merged_loss
from gossamer.cli.testnet.stall_detector import Patience
from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import Evaluate, Sample, serve_control
from gossamer.node.daemon.dashboard.samples import prompt_of
from gossamer.node.daemon.process.signals import EndSignals
from gossamer.node.model.export_request import Export
from gossamer.node.params import Params
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id

WATCH_EVERY_S = 0.5
STARTUP_S_MAX = 120.0
"""Nodes that are starting and have shown no sign of life for this long have failed."""
STOP_S_MAX = 20.0
"""Until nodes are killed. They need up to eight seconds to finish a merge and say goodbye, then a checkpoint."""
STALL_S_MAX = 300.0
"""Like STARTUP_S_MAX, for nodes that are up: none takes a step, changes phase or works."""
AGREE_S_MAX = 60.0
"""From the last node's finish until every node has measured and reported its merge."""
KILL_AT, RESTART_AFTER_S = 0.4, 10.0
SAMPLE_BYTES = 300
TEMPERATURES = 0.8, 0.7, 0.6
"""Small models lose themselves in blanks now and then, at one or the other."""
SAMPLE_BYTES_LARGE = 100
"""Of a Hugging Face model, which may take a second for a word."""


class PickNode(Params, frozen=True):
    """``kill`` and ``start`` -> NodeRow: by number, node-1 being 1."""

    node: int


class GetRows(Params, frozen=True):
    """``status`` -> list of NodeRow."""


class GetPage(Params, frozen=True):
    """``dashboard`` -> {url}: where the page about all nodes is."""


class Down(Params, frozen=True):
    """``down`` -> {}: stop all nodes and the supervisor."""


TESTNET_METHODS: dict[str, type[Params]] = {
    "status": GetRows,
    "kill": PickNode,
    "start": PickNode,
    "dashboard": GetPage,
    "down": Down,
}


class Supervisor:
    """Runs one testnet from its first process to its last."""

    def __init__(
        self, plan: Plan, view: View, *, reported: Callable[[Report], None], prepared_s: float = 0.0
    ) -> None:
        """``prepared_s``: how long the command had run before this; it counts towards the time that is reported."""
        self._prepared_s = prepared_s
        self._plan = plan
        self._view = view
        self._reported = reported
        self._home = supervisor_home(plan.folder)
        self._down = trio.Event()
        self._swarm: list[NodeProcess] = []
        self._alone: list[NodeProcess] = []
        self._began_s = 0.0
        self._page_url = ""

    async def run(self) -> Report | None:
        """The whole life of the testnet. Returns its report; None when it was stopped before the end."""
        report: Report | None = None
        with held(self._plan.folder):
            self._swarm, self._alone = lay_out(self._plan)
            self._began_s = trio.current_time() - self._prepared_s
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._obey_signals)
                nursery.start_soon(self._cancel_when_down, nursery.cancel_scope)
                try:
                    with self._view:
                        self._page_url = await nursery.start(NodesShown(self._nodes, self._plan).serve)
                        if self._page_url:
                            self._view.say(f"see them in a browser on this machine: {self._page_url}")
                        await self._start_all()
                        await nursery.start(
                            partial(
                                serve_control,
                                self._home.control_socket,
                                self._handlers(),
                                methods=TESTNET_METHODS,
                            )
                        )
                        await self._watch_to_the_end()
                        report = await self._collect()
                    (self._plan.folder / "report.json").write_bytes(msgspec.json.encode(report))
                    self._reported(report)
                    if self._plan.keep:
                        self._view.say(
                            self._plan.typed(
                                "the nodes stay up; stop them with Ctrl-C or: gossamer testnet down"
                            )
                        )
                        await self._down.wait()
                finally:
                    with trio.CancelScope(shield=True):
                        await self._stop_all()
                nursery.cancel_scope.cancel()
        return report

    @property
    def _nodes(self) -> list[NodeProcess]:
        return [*self._swarm, *self._alone]

    # --- starting ---------------------------------------------------------------------------------------------

    async def _start_all(self) -> None:
        """Start everyone at once; all of the swarm know node 1, and find each other through it."""
        for node in self._nodes:
            others = [] if node.alone or node is self._swarm[0] else [self._swarm[0].address]
            node.start(others)
        await self._wait_for_answers(self._nodes)

    def _start_again(self, node: NodeProcess) -> None:
        """Start ``node`` with the addresses of all others that are up: node 1 may be gone."""
        node.start([other.address for other in self._swarm if other is not node and other.up])

    async def _wait_for_answers(self, nodes: Sequence[NodeProcess]) -> None:
        patience = Patience(nodes, trio.current_time())
        while True:
            await self._look_and_draw()
            for node in nodes:
                if not node.up:
                    raise _ended(node)
            if all(node.state != "starting" for node in nodes):
                return
            if patience.without_sign_s(trio.current_time()) > STARTUP_S_MAX:
                silent = next(node for node in nodes if node.state == "starting")
                raise TestnetError(
                    f"{silent.name} does not get up: nothing has moved for {STARTUP_S_MAX:.0f} s",
                    why=silent.last_words(),
                    fix=f"start fewer, from the beginning: the same command with --fresh -n {len(nodes) // 2}"
                    if len(nodes) > 1
                    else f"its whole log: {silent.log_file}",
                )
            await trio.sleep(WATCH_EVERY_S)

    # --- watching ---------------------------------------------------------------------------------------------

    async def _watch_to_the_end(self) -> None:
        """Return when every node that is up has finished, and all of the swarm report one merge."""
        patience, finished_s = Patience(self._nodes, trio.current_time()), None
        demo = self._kill_demo() if self._plan.kill_demo else None
        while True:
            await self._look_and_draw()
            if demo is not None:
                next(demo, None)
            now_s = trio.current_time()
            swarm = [node for node in self._swarm if node.up]
            if not swarm:
                raise TestnetError(
                    "no node is left",
                    why=self._swarm[0].last_words(),
                    fix="read what they said: gossamer testnet logs",
                )
            if all(node.finished for node in self._nodes if node.up):
                finished_s = finished_s or now_s
                if _agree(swarm) or now_s - finished_s > AGREE_S_MAX:
                    return
            elif patience.without_sign_s(now_s) > STALL_S_MAX:
                raise TestnetError(
                    f"nothing has moved for {STALL_S_MAX:.0f} s",
                    why=_problems(swarm) or "no node says what stands in its way",
                    fix="read what they said: gossamer testnet logs",
                )
            await trio.sleep(WATCH_EVERY_S)

    def _kill_demo(self) -> Generator[None]:
        """Kill the last node at 40 % of its steps and start it again ten seconds later; one step per ``next``."""
        victim = self._swarm[-1]
        while victim.status is None or victim.status.step < KILL_AT * victim.status.steps_total:
            yield
        victim.kill()
        self._view.say(f"killed {victim.name} (SIGKILL) at step {victim.status.step}; the others go on")
        restart_s = trio.current_time() + RESTART_AFTER_S
        while trio.current_time() < restart_s:
            yield
        self._start_again(victim)
        self._view.say(f"started {victim.name} again; it resumes from its checkpoint")

    async def _look_and_draw(self) -> None:
        await self._look()
        self._view.show([node.row() for node in self._nodes], trio.current_time() - self._began_s)

    async def _look(self) -> None:
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(node.look)

    # --- ending -----------------------------------------------------------------------------------------------

    async def _collect(self) -> Report:
        """The report, with what one node of the swarm says about the merged model."""
        plan = self._plan
        report = build_report(
            [node.row() for node in self._nodes],
            run_id=run_id(plan.spec).hex(),
            seconds=trio.current_time() - self._began_s,
        )
        teller = next((node for node in self._swarm if node.finished), None)
        if report.weights_hash is None or teller is None:
            return report
        self._view.say("all have merged; measuring and writing the merged model")
        async with self._showing("writing the merged model"):
            exported = await teller.ask("export", Export(path=str(place_for_merged(plan))))
        async with self._showing("measuring its held-out loss"):
            judged = await teller.ask("evaluate", Evaluate(which="anchor"))
        async with self._showing("generating a sample"):
            tries = [
                asked.prompt + (await teller.ask("sample", asked))["text"] for asked in samples_of(plan.spec)
            ]
        return msgspec.structs.replace(
            with_merged_loss(report, judged["loss"]),
            seconds=trio.current_time() - self._began_s,
            held_out_bytes=judged["held_out_bytes"],
            held_out_digest=judged["held_out_digest"],
            sample=fullest(tries),
            exported=exported["path"],
            exported_bytes=exported["bytes"],
        )

    @contextlib.asynccontextmanager
    async def _showing(self, doing: str) -> AsyncIterator[None]:
        """Keep saying what the block is ``doing``."""

        async def show() -> None:
            while True:
                await trio.sleep(WATCH_EVERY_S)
                self._view.show_work(doing, trio.current_time() - self._began_s)

        async with open_service_nursery() as services:
            services.start_soon(show)
            yield
        self._view.show_work("", trio.current_time() - self._began_s)

    async def _stop_all(self) -> None:
        for node in self._nodes:
            node.terminate()
        with trio.move_on_after(STOP_S_MAX):
            while any(node.up for node in self._nodes):  # noqa: ASYNC110 - processes are no events
                await trio.sleep(0.05)
        for node in self._nodes:
            node.kill()

    async def _obey_signals(self) -> None:
        """First Ctrl-C or SIGTERM: stop the nodes in order. A later one: kill them."""
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            ending = EndSignals()
            async for _ in signals:
                wish = ending.heard(trio.current_time())
                if wish == "at once" or (wish == "stop" and self._down.is_set()):
                    for node in self._nodes:
                        node.kill()
                elif wish == "stop":
                    self._view.say("stopping the nodes: checkpoint, goodbye; once more to kill them")
                self._down.set()

    async def _cancel_when_down(self, scope: trio.CancelScope) -> None:
        await self._down.wait()
        scope.cancel()

    # --- the control socket -----------------------------------------------------------------------------------

    def _handlers(self) -> dict[str, Any]:
        async def status(_: GetRows) -> list[NodeRow]:
            await self._look()
            return [node.row() for node in self._nodes]

        async def kill(request: PickNode) -> NodeRow:
            node = self._pick(request.node)
            node.kill()
            self._view.say(f"killed {node.name} (SIGKILL)")
            return node.row()

        async def start(request: PickNode) -> NodeRow:
            node = self._pick(request.node)
            if node.up:
                raise TestnetError(
                    f"{node.name} is running", fix=f"end it first: gossamer testnet kill {request.node}"
                )
            self._start_again(node)
            self._view.say(f"started {node.name} again")
            return node.row()

        async def dashboard(_: GetPage) -> dict[str, Any]:
            return {"url": self._page_url}

        async def down(_: Down) -> dict[str, Any]:
            self._down.set()
            return {}

        return {"status": status, "kill": kill, "start": start, "dashboard": dashboard, "down": down}

    def _pick(self, number: int) -> NodeProcess:
        if not 1 <= number <= len(self._swarm):
            raise TestnetError(f"there is no node {number}", fix=f"name one from 1 to {len(self._swarm)}")
        return self._swarm[number - 1]


def samples_of(spec: RunSpec) -> list[Sample]:
    """What to let the merged model write, of which the fullest is shown; nothing where that would show nothing."""
    prompt = prompt_of(spec)
    if prompt is None:
        return []
    if isinstance(spec.model, HuggingFaceSpec):
        return [Sample(prompt=prompt, count=SAMPLE_BYTES_LARGE, which="anchor")]
    return [Sample(prompt=prompt, count=SAMPLE_BYTES, temperature=at, which="anchor") for at in TEMPERATURES]


def fullest(texts: Sequence[str]) -> str | None:
    """That with the fewest blanks; None where there is none."""
    return max(texts, key=lambda text: len("".join(text.split())), default=None)


def _ended(node: NodeProcess) -> TestnetError:
    """Why ``node`` did not get up, in its own words where it found some."""
    said = node.last_error()
    if said is None:
        said = GossamerError(node.state, why=node.last_words())
    fix = said.fix or f"its whole log: {node.log_file}"
    return TestnetError(f"{node.name} ended while starting: {said.what}", why=said.why, fix=fix)


def _problems(nodes: Sequence[NodeProcess]) -> str:
    """What stands in the way of those that say so."""
    told = [(node.name, node.status.problem) for node in nodes if node.status is not None]
    return "; ".join(f"{name}: {problem}" for name, problem in told if problem)


def _agree(swarm: Sequence[NodeProcess]) -> bool:
    """Whether all these nodes report the same weights: of one merge, measured by who took part, or of all records."""
    held = [node.status.records if node.status else None for node in swarm]
    if any(held):
        states = {records.state if records else None for records in held}
        return None not in states and len(states) == 1
    merges = [node.status.last_merge if node.status else None for node in swarm]
    records = {merge.record if merge else None for merge in merges}
    return (
        None not in records
        and len(records) == 1
        and any(merge is not None and merge.loss_before is not None for merge in merges)
    )
