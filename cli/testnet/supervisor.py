"""The supervisor of a testnet: starts the nodes, watches them, reports, and always stops them again.

The supervisor serves its own control socket, so that ``gossamer testnet kill`` and ``start`` work from
another terminal while the nodes remain its child processes.
"""

import contextlib
import statistics
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import partial
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from gossamer.cli.testnet.dashboard import SwarmDashboard
from gossamer.cli.testnet.folder import TestnetError, lock_folder, supervisor_home
from gossamer.cli.testnet.live_view import NodeRow, SupervisorView
from gossamer.cli.testnet.members import export_path, prepare_nodes
from gossamer.cli.testnet.methods import TESTNET_METHODS, NoParams, PickNode
from gossamer.cli.testnet.node_process import NodeProcess, StallDetector
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.cli.testnet.program_process import ProgramProcess
from gossamer.cli.testnet.report import FinalReport, build_report, with_merged_loss
from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.common.processes import final_error
from gossamer.common.system.signals import HANGUP_SIGNALS, STOP_SIGNALS, terminate_when_window_closes
from gossamer.node.daemon.control.socket import Evaluate, serve_control
from gossamer.node.daemon.dashboard.samples import prompt_of, shown_text
from gossamer.node.daemon.process.signals import StopSignals
from gossamer.node.model.chat_request import Sample
from gossamer.node.model.export_request import Export
from gossamer.node.result.comparison import compare
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id

WATCH_EVERY_S = 0.5
STARTUP_S_MAX = 120.0
"""Startup fails if no node shows any activity for this long."""
STOP_S_MAX = 20.0
"""Grace period before SIGKILL. A node needs up to eight seconds to leave cleanly, then writes a checkpoint."""
STALL_S_MAX = 300.0
"""A running testnet fails if no node takes a step, changes phase or uses the CPU for this long."""
AGREE_S_MAX = 60.0
"""How long to wait after the last node finishes for all nodes to report the same merge."""
KILL_AT, RESTART_AFTER_S = 0.4, 10.0
SAMPLE_BYTES = 300
TEMPERATURES = 0.8, 0.7, 0.6
"""Several are tried, because a small model sometimes generates only whitespace."""
SAMPLE_BYTES_LARGE = 100
"""The sample size for a Hugging Face model, which may take a second per word."""


class Supervisor:
    def __init__(
        self,
        plan: LaunchPlan,
        view: SupervisorView,
        *,
        reported: Callable[[FinalReport], None],
        prepared_s: float = 0.0,
    ) -> None:
        """``prepared_s`` is the time that the command has already spent. It counts towards the reported duration."""
        self._prepared_s = prepared_s
        self._plan = plan
        self._view = view
        self._on_report = reported
        self._home = supervisor_home(plan.folder)
        self._down = trio.Event()
        self._swarm: list[NodeProcess] = []
        self._alone: list[NodeProcess] = []
        self._began_s = 0.0
        self._page_url = ""

    async def run(self) -> FinalReport | None:
        """Run the testnet and return its report, or None if it was stopped early."""
        report: FinalReport | None = None
        with lock_folder(self._plan.folder):
            self._swarm, self._alone = prepare_nodes(self._plan)
            self._began_s = trio.current_time() - self._prepared_s
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle_signals)
                nursery.start_soon(self._cancel_when_down, nursery.cancel_scope)
                try:
                    with self._view:
                        self._page_url = await nursery.start(SwarmDashboard(self._nodes, self._plan).serve)
                        if self._page_url:
                            self._view.print_line(f"dashboard (on this machine only): {self._page_url}")
                        await self._start_all()
                        serve = partial(serve_control, methods=TESTNET_METHODS)
                        await nursery.start(serve, self._home.control_socket, self._handlers())
                        await self._watch_until_finished()
                        report = await self._collect()
                    (self._plan.folder / "report.json").write_bytes(msgspec.json.encode(report))
                    self._on_report(report)
                    if self._plan.keep:
                        hint = "the nodes stay up; stop them with Ctrl-C or: gossamer testnet down"
                        self._view.print_line(self._plan.adapt(hint))
                        await self._down.wait()
                finally:
                    with trio.CancelScope(shield=True):
                        await self._stop_all()
                nursery.cancel_scope.cancel()
        return report

    @property
    def _nodes(self) -> list[NodeProcess]:
        return [*self._swarm, *self._alone]

    async def _start_all(self) -> None:
        """Start all nodes at once. The swarm's nodes bootstrap from node 1."""
        for node in self._nodes:
            others = [] if node.alone or node is self._swarm[0] else [self._swarm[0].address]
            node.start(others)
        await self._wait_until_started(self._nodes)

    def _restart(self, node: NodeProcess) -> None:
        """Restart ``node`` with the addresses of all running swarm nodes, because node 1 may be down."""
        node.start([other.address for other in self._swarm if other is not node and other.up])

    async def _wait_until_started(self, nodes: Sequence[NodeProcess]) -> None:
        detector = StallDetector(nodes, trio.current_time())
        while True:
            await self._poll_and_draw()
            for node in nodes:
                if not node.up:
                    raise _startup_error(node)
            if all(node.state != "starting" for node in nodes):
                return
            if detector.idle_s(trio.current_time()) > STARTUP_S_MAX:
                silent = next(node for node in nodes if node.state == "starting")
                raise TestnetError(
                    f"{silent.name} did not start: no activity for {STARTUP_S_MAX:.0f} s",
                    why=silent.log_tail(),
                    fix=f"start over with fewer nodes: the same command with --fresh -n {len(nodes) // 2}"
                    if len(nodes) > 1
                    else f"read its log: {silent.log_file}",
                )
            await trio.sleep(WATCH_EVERY_S)

    async def _watch_until_finished(self) -> None:
        """Wait until all running nodes have finished and the swarm's nodes report the same merge."""
        detector, finished_s = StallDetector(self._nodes, trio.current_time()), None
        demo = self._kill_demo() if self._plan.kill_demo else None
        while True:
            await self._poll_and_draw()
            if demo is not None and not next(demo, False):
                demo = None
            now_s = trio.current_time()
            swarm = [node for node in self._swarm if node.up]
            if not swarm and demo is None:
                raise TestnetError(
                    "all nodes have exited",
                    why=self._swarm[0].log_tail(),
                    fix="read their logs: gossamer testnet logs",
                )
            if demo is None and all(node.finished for node in self._nodes if node.up):
                finished_s = finished_s or now_s
                if _agree(swarm) or now_s - finished_s > AGREE_S_MAX:
                    return
            elif detector.idle_s(now_s) > STALL_S_MAX:
                raise TestnetError(
                    f"the testnet has stalled: no activity for {STALL_S_MAX:.0f} s",
                    why=_problems(swarm) or "no node reports a problem",
                    fix="read their logs: gossamer testnet logs",
                )
            await trio.sleep(WATCH_EVERY_S)

    def _kill_demo(self) -> Generator[bool]:
        """Kill the last node at 40% of the run and restart it ten seconds later. Advance this once per poll."""
        victim = self._swarm[-1]
        while victim.up and (
            not victim.status or victim.status.progress <= KILL_AT * victim.status.steps_total
        ):
            yield True
        victim.kill()
        self._view.print_line(
            f"killed {victim.name} (SIGKILL) at step {victim.status.step if victim.status else 0}; the others continue"
        )
        restart_s = trio.current_time() + RESTART_AFTER_S
        while trio.current_time() < restart_s:
            yield True
        if not victim.up:
            self._restart(victim)
        self._view.print_line(f"restarted {victim.name}; it resumes from its checkpoint")

    async def _poll_and_draw(self) -> None:
        await self._poll()
        self._view.show([node.row() for node in self._nodes], trio.current_time() - self._began_s)

    async def _poll(self) -> None:
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(node.refresh)

    async def _collect(self) -> FinalReport:
        """Build the report, and have one node export, evaluate and sample the merged model."""
        plan = self._plan
        reporter = next((node for node in self._swarm if node.finished), None)
        status = (reporter or self._swarm[0]).status
        report = build_report(
            [node.row() for node in self._nodes],
            run_id=run_id(plan.spec).hex() if plan.spec else status.run_id if status else "",
            seconds=trio.current_time() - self._began_s,
        )
        if report.weights_hash is None or reporter is None or status is None:
            return report
        self._view.print_line("all nodes have finished; measuring and writing the model")
        async with self._showing("writing the model"):
            exported = await reporter.ask("export", Export(path=str(export_path(plan, status.run_id))))
        if plan.spec is None:
            logged = {node.name: node.logged() for node in self._nodes if isinstance(node, ProgramProcess)}
            report = replace(report, logged=logged)
        else:
            report = await self._measured(report, reporter, plan.spec, exported["which"])
        return replace(
            report,
            seconds=trio.current_time() - self._began_s,
            exported=exported["path"],
            exported_bytes=exported["bytes"],
            real_run=plan.real_run,
            estimate=plan.estimate,
        )

    async def _measured(
        self, report: FinalReport, reporter: NodeProcess, spec: RunSpec, which: Any
    ) -> FinalReport:
        if reporter.status is None or reporter.status.held_out_bytes != 0:
            async with self._showing("measuring its held-out loss"):
                evaluation = await reporter.ask("evaluate", Evaluate(which=which, by_document=True))
                base = await reporter.ask("evaluate", Evaluate(which="base")) if spec.lora else {}
                report = await self._with_baselines(report, evaluation)
            report = replace(
                with_merged_loss(report, evaluation["loss"]),
                start_loss=base.get("loss", report.start_loss),
                held_out_bytes=evaluation["held_out_bytes"],
                held_out_digest=evaluation["held_out_digest"],
            )
        else:
            report = replace(report, held_out_bytes=0)
        async with self._showing("generating a sample"):
            tries = [
                shown_text(request.prompt, await reporter.ask("sample", replace(request, which=which)))
                for request in sample_requests(spec)
            ]
        return replace(report, sample=best_sample(tries))

    async def _with_baselines(self, report: FinalReport, swarms: dict[str, Any]) -> FinalReport:
        """Measure the weights that each baseline would export, and compare the swarm with their mean."""
        from gossamer.training.inner.document_losses import DocumentLosses  # It loads PyTorch.

        answers = {
            node.name: await node.ask("evaluate", Evaluate(by_document=True))
            for node in self._alone
            if node.finished
        }
        alone = [replace(each, loss=answers.get(each.name, {}).get("loss")) for each in report.alone]
        documents = msgspec.convert(swarms["documents"], DocumentLosses)
        sums = [
            e["documents"]["sums"]
            for e in answers.values()
            if e["held_out_digest"] == swarms["held_out_digest"]
        ]
        if not sums:
            return replace(report, alone=alone)
        comparison = compare(
            replace(documents, sums=[*map(statistics.fmean, zip(*sums, strict=True))]), documents
        )
        return replace(report, alone=alone, difference=comparison.change, margin=comparison.margin)

    @contextlib.asynccontextmanager
    async def _showing(self, doing: str) -> AsyncIterator[None]:
        async def show() -> None:
            while True:
                await trio.sleep(WATCH_EVERY_S)
                self._view.show_work(doing, trio.current_time() - self._began_s)

        async with open_service_nursery() as services:
            services.start_soon(show)
            yield
        self._view.show_work("", trio.current_time() - self._began_s)

    async def _stop_all(self) -> None:
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(node.stop)
        with trio.move_on_after(STOP_S_MAX):
            while any(node.is_running for node in self._nodes):  # noqa: ASYNC110 - there is no event to wait for
                await trio.sleep(0.05)
        for node in self._nodes:
            node.kill()

    async def _handle_signals(self) -> None:
        """Stop the nodes cleanly on the first signal, and kill them on a repeated one."""
        terminate_when_window_closes()
        with trio.open_signal_receiver(*STOP_SIGNALS, *HANGUP_SIGNALS) as signals:
            stop_signals = StopSignals()
            async for _ in signals:
                action = stop_signals.classify(trio.current_time())
                if action == "at once" or (action == "stop" and self._down.is_set()):
                    for node in self._nodes:
                        node.kill()
                elif action == "stop":
                    self._view.print_line("stopping the nodes cleanly; press Ctrl-C again to kill them")
                self._down.set()

    async def _cancel_when_down(self, scope: trio.CancelScope) -> None:
        await self._down.wait()
        scope.cancel()

    def _handlers(self) -> dict[str, Any]:
        async def nodes(_: NoParams) -> list[NodeRow]:
            await self._poll()
            return [node.row() for node in self._nodes]

        async def kill(request: PickNode) -> NodeRow:
            node = self._pick(request.node)
            node.kill()
            self._view.print_line(f"killed {node.name} (SIGKILL)")
            return node.row()

        async def start(request: PickNode) -> NodeRow:
            node = self._pick(request.node)
            if node.up:
                raise TestnetError(
                    f"{node.name} is running", fix=f"kill it first: gossamer testnet kill {request.node}"
                )
            self._restart(node)
            self._view.print_line(f"restarted {node.name}")
            return node.row()

        async def page(_: NoParams) -> dict[str, Any]:
            return {"url": self._page_url}

        async def down(_: NoParams) -> dict[str, Any]:
            self._down.set()
            return {}

        async def status(_: NoParams) -> None:
            raise TestnetError(
                "this is the home of a testnet's supervisor, which is no member",
                fix=f"use the home of its founder: --home {self._swarm[0].home.data_folder}",
            )

        return {"nodes": nodes, "kill": kill, "start": start, "page": page, "down": down, "status": status}

    def _pick(self, number: int) -> NodeProcess:
        if not 1 <= number <= len(self._swarm):
            raise TestnetError(f"there is no node {number}", fix=f"name one from 1 to {len(self._swarm)}")
        return self._swarm[number - 1]


def sample_requests(spec: RunSpec) -> list[Sample]:
    """Return the sampling requests for the report, or none if the model does not generate text."""
    prompt = prompt_of(spec)
    if prompt is None:
        return []
    if isinstance(spec.model, HuggingFaceSpec):
        return [Sample(prompt=prompt, count=SAMPLE_BYTES_LARGE, which="anchor")]
    return [Sample(prompt=prompt, count=SAMPLE_BYTES, temperature=at, which="anchor") for at in TEMPERATURES]


def best_sample(texts: Sequence[str]) -> str | None:
    """Return the text with the most non-whitespace characters."""
    return max(texts, key=lambda text: len("".join(text.split())), default=None)


def _startup_error(node: NodeProcess) -> TestnetError:
    """Explain why ``node`` exited during startup, with its own error message if it printed one."""
    if node.state == "never joined":
        return TestnetError(
            f"the program of {node.name} ended without joining a swarm",
            why=node.log_tail(),
            fix="wrap its loop in gossamer.Swarm, or give its trainer a SwarmCallback",
        )
    error = final_error(node.log_file) or GossamerError(node.state, why=node.log_tail())
    fix = [error.fix or f"read its log: {node.log_file}"]
    if "ram_bytes_max" in node.settings:
        fix.append("if the nodes lack memory, which they share, start fewer: --fresh --nodes N")
    return TestnetError(f"{node.name} ended while starting: {error.what}", why=error.why, fix=fix)


def _problems(nodes: Sequence[NodeProcess]) -> str:
    problems = [(node.name, node.status.problem) for node in nodes if node.status is not None]
    return "; ".join(f"{name}: {problem}" for name, problem in problems if problem)


def _agree(swarm: Sequence[NodeProcess]) -> bool:
    """Return whether all nodes report the same weights.

    In one-byte mode their states must match. Otherwise they must report the same merge, and at least one of
    them must have measured its loss.
    """
    probe_states = [node.status.records if node.status else None for node in swarm]
    is_custom = any(node.status and node.status.is_custom for node in swarm)
    if any(probe_states):
        states = {probes.state if probes else None for probes in probe_states}
        return None not in states and len(states) == 1
    merges = [node.status.last_merge if node.status else None for node in swarm]
    records = {merge.record if merge else None for merge in merges}
    return (
        None not in records
        and len(records) == 1
        and (is_custom or len(swarm) == 1 or any(merge and merge.loss_before is not None for merge in merges))
    )
