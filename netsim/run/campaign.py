"""Run many seeds and variants of a scenario in parallel worker processes, and write the results in job order.

The parent imports neither ``netsim.run.runner`` nor torch. If a worker raises or dies, its seed counts as
failed, and a dead worker is replaced. Ctrl-C reaches only the parent, which ends the workers and keeps
finished seeds.
"""

import contextlib
import importlib
import multiprocessing
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import msgspec

from gossamer.common.errors import GossamerError
from gossamer.common.system.signals import children_ignoring_ctrl_c
from gossamer.netsim.plan.registry import ScenarioError
from gossamer.netsim.results import Event, Failure, Header, Sample, SeedResult, encode_line
from gossamer.netsim.scenario import Scenario
from gossamer.netsim.world.node_errors import describe_error

RUNNER = "gossamer.netsim.run.runner"

AHEAD_MAX = 16
"""The number of finished seeds per process that may wait in memory for an earlier one."""
POLL_S = 0.5
"""The longest delay before the parent handles Ctrl-C. Reports wake it immediately."""
EXIT_S_MAX = 2.0
"""A terminated worker is killed if it has not exited after this long."""


class Runner(Protocol):
    """The interface of the module that runs a seed: ``netsim.run.runner``, or a fake in tests."""

    def run_seed(
        self,
        scenario: Scenario,
        seed: int,
        *,
        variant: str = "",
        until_s: float | None = None,
        trace: Path | None = None,
        emit: Callable[[Sample | Event | SeedResult], None],
        progress: Callable[[float], None] | None = None,
    ) -> SeedResult:
        """Run one seed to its end, or to ``until_s``."""

    def plan(self, scenario: Scenario, seed: int) -> dict[str, Any]:
        """Return the random choices of ``seed``, without running it."""


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """One seed of one variant. ``scenario`` already has the variant's overrides."""

    scenario: Scenario
    seed: int
    variant: str = ""
    trace: str | None = None


class CampaignView(Protocol):
    def progress(self, job: Job, virtual_s: float) -> None:
        """Report the virtual time that ``job`` has reached."""

    def finished(self, result: SeedResult) -> None:
        """Report a finished seed. Calls come in order of completion."""


def run_campaign(
    jobs: Sequence[Job],
    *,
    processes: int,
    header: Header,
    out: Path,
    view: CampaignView,
    runner: str = RUNNER,
) -> list[SeedResult]:
    """Run ``jobs`` in ``processes`` workers, write all lines to ``out``, and return the results in job order.

    Raises ScenarioError if the runner rejects a scenario, OSError if ``out`` cannot be written, and
    KeyboardInterrupt on Ctrl-C. In each case the finished seeds are in ``out``. Its old contents are replaced
    only once the first seed finishes.
    """
    processes = min(processes, len(jobs))
    waiting = deque(enumerate(jobs))
    workers: list[_Worker] = []
    holds_results = out.is_file() and out.stat().st_size > 0
    with out.open("ab") as file:
        writer = _OrderedWriter(file, encode_line(header), replaces=holds_results)
        try:
            while writer.next < len(jobs):
                _assign_jobs(waiting, workers, processes, runner, before=writer.next + AHEAD_MAX * processes)
                for worker in _workers_with_reports(workers):
                    assert worker.job is not None
                    match worker.receive():
                        case _Reached(virtual_s=virtual_s):
                            view.progress(worker.job, virtual_s)
                        case _Refused(what=what, why=why, fix=fix):
                            raise ScenarioError(what, why=why, fix=fix)
                        case _Done() as done:
                            writer.add(worker.number, done)
                            view.finished(done.result)
                            worker.job = None
                            if not worker.alive:
                                worker.end()
                                workers.remove(worker)
        finally:
            writer.flush()
            for worker in workers:
                worker.end()
    return writer.results


def _assign_jobs(
    waiting: deque[tuple[int, Job]], workers: list[_Worker], processes: int, runner: str, *, before: int
) -> None:
    """Assign waiting jobs numbered below ``before`` to idle workers, starting workers as needed."""
    while waiting and waiting[0][0] < before:
        idle = next((worker for worker in workers if worker.job is None), None)
        if idle is None:
            if len(workers) == processes:
                return
            idle = _Worker(runner)
            workers.append(idle)
        idle.assign(*waiting.popleft())


def _workers_with_reports(workers: Sequence[_Worker]) -> list[_Worker]:
    readable = wait([worker.pipe for worker in workers if worker.job is not None], timeout=POLL_S)
    return [worker for worker in workers if worker.pipe in readable]


class _Began(msgspec.Struct, tag=True):
    """The worker has made the seed's random choices."""

    drawn: dict[str, Any]


class _Reached(msgspec.Struct, tag=True):
    virtual_s: float


class _Refused(msgspec.Struct, tag=True):
    """The runner rejected the scenario before running anything."""

    what: str
    why: str
    fix: str


class _Done(msgspec.Struct, tag=True):
    """The seed has finished. ``lines`` is all of its output, including the result line."""

    lines: bytes
    result: SeedResult


type _Report = _Began | _Reached | _Refused | _Done


class _OrderedWriter:
    """Writes ``header``, then seeds in job order. With ``replaces``, the first seed truncates the older results."""

    def __init__(self, file: BinaryIO, header: bytes, *, replaces: bool) -> None:
        self._file = file
        self._header = header
        self._replaces = replaces
        if not replaces:
            self._begin()
        self._early: dict[int, _Done] = {}
        self.next = 0
        """The first job that has not been written."""
        self.results: list[SeedResult] = []

    def add(self, number: int, done: _Done) -> None:
        self._early[number] = done
        while self.next in self._early:
            self._put(self.next)
            self.next += 1

    def flush(self) -> None:
        """Write the queued output that is waiting for seeds that will never finish."""
        for number in sorted(self._early):
            self._put(number)

    def _begin(self) -> None:
        if self._replaces:
            self._file.truncate(0)
        self._file.write(self._header)
        self._header = b""

    def _put(self, number: int) -> None:
        if self._header:
            self._begin()
        done = self._early.pop(number)
        self._file.write(done.lines)
        self._file.flush()
        self.results.append(done.result)


class _Worker:
    def __init__(self, runner: str) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, child_end = context.Pipe()
        self._process = context.Process(target=_work, args=(child_end, runner), daemon=True)
        with children_ignoring_ctrl_c():
            self._process.start()
        child_end.close()  # otherwise the worker's exit would not close the pipe
        self.job: Job | None = None
        self.number = -1
        self._drawn: dict[str, Any] = {}
        self._reached_s = 0.0

    def assign(self, number: int, job: Job) -> None:
        self.number, self.job = number, job
        self._drawn, self._reached_s = {}, 0.0
        with contextlib.suppress(OSError):  # a dead worker is detected and reported by ``receive``
            self.pipe.send_bytes(msgspec.msgpack.encode(job))

    def receive(self) -> _Report:
        """Return the next report, or a failed result if the process has died."""
        assert self.job is not None
        try:
            report: _Report = _REPORTS.decode(self.pipe.recv_bytes())
        except EOFError, OSError:
            self._process.join(EXIT_S_MAX)
            what = _describe_exit(self._process.exitcode)
            return _failed(self.job, "process", what, self._drawn, self._reached_s)
        if isinstance(report, _Began):
            self._drawn = report.drawn
        elif isinstance(report, _Reached):
            self._reached_s = report.virtual_s
        return report

    @property
    def alive(self) -> bool:
        return self._process.is_alive()

    def end(self) -> None:
        self._process.terminate()
        self._process.join(EXIT_S_MAX)
        if self._process.is_alive():
            self._process.kill()
            self._process.join()
        self.pipe.close()


_REPORTS = msgspec.msgpack.Decoder(_Report)
_JOBS = msgspec.msgpack.Decoder(Job)


def _work(pipe: Connection, runner: str) -> None:
    """Run jobs in a worker process until the parent exits."""
    os.environ["OMP_NUM_THREADS"] = "1"  # one thread per process; torch reads this on import
    module: Runner = importlib.import_module(runner)
    with contextlib.suppress(EOFError, BrokenPipeError):
        while True:
            job = _JOBS.decode(pipe.recv_bytes())
            pipe.send_bytes(msgspec.msgpack.encode(_simulate(job, module, pipe)))


def _simulate(job: Job, runner: Runner, pipe: Connection) -> _Done | _Refused:
    lines = bytearray()
    began_s = time.perf_counter()
    drawn: dict[str, Any] = {}
    reached_s = 0.0

    def emit(line: Sample | Event | SeedResult) -> None:
        lines.extend(encode_line(line))

    def progress(virtual_s: float) -> None:
        nonlocal reached_s
        reached_s = virtual_s
        pipe.send_bytes(msgspec.msgpack.encode(_Reached(virtual_s)))

    try:
        drawn = runner.plan(job.scenario, job.seed)
        pipe.send_bytes(msgspec.msgpack.encode(_Began(drawn)))
        result = runner.run_seed(
            job.scenario,
            job.seed,
            variant=job.variant,
            trace=Path(job.trace) if job.trace is not None else None,
            emit=emit,
            progress=progress,
        )
    except BrokenPipeError:
        raise
    except Exception as error:
        if isinstance(error, GossamerError) and not lines and not reached_s:
            return _Refused(error.what, error.why, error.fix)
        failed = _failed(
            job, "simulator", describe_error(error), drawn, reached_s, time.perf_counter() - began_s
        )
        return _Done(bytes(lines) + failed.lines, failed.result)
    return _Done(bytes(lines), result)


def _failed(
    job: Job, checker: str, what: str, drawn: dict[str, Any], at_s: float, wall_s: float = 0.0
) -> _Done:
    result = SeedResult(
        seed=job.seed,
        variant=job.variant,
        verdict="failed",
        failures=[Failure(checker=checker, what=what, at_s=at_s, machine=None)],
        drawn=drawn,
        trace="",
        virtual_s=at_s,
        wall_s=wall_s,
        deliveries=0,
        summary={},
    )
    return _Done(encode_line(result), result)


def _describe_exit(exit_code: int | None) -> str:
    if exit_code is not None and exit_code < 0:
        return f"the process was ended by {signal.Signals(-exit_code).name}"
    return f"the process exited with exit code {exit_code}"
