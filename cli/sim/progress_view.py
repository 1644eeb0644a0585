"""Show the progress of simulations: a bar on a terminal, and plain lines otherwise."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Protocol

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

from gossamer.cli.views.status import duration
from gossamer.netsim.results import SeedResult
from gossamer.netsim.run.campaign import Job

LINES_EVERY_S = 5.0


class ProgressView(Protocol):
    """A ``netsim.run.campaign.View`` that is also a context manager. It draws only inside the context."""

    def __enter__(self) -> ProgressView: ...

    def __exit__(self, *exc_info: Any) -> None: ...

    def progress(self, job: Job, virtual_s: float) -> None:
        """Report that ``job`` has reached the virtual time ``virtual_s``."""

    def finished(self, result: SeedResult) -> None:
        """Report that a seed has finished."""


def progress_view(console: Console, name: str, jobs: Sequence[Job]) -> ProgressView:
    """Return a progress bar if ``console`` is a terminal, and a line-based view otherwise."""
    return (BarView if console.is_terminal else LinesView)(console, name, jobs)


class _Totals:
    """The combined progress of all jobs."""

    def __init__(self, jobs: Sequence[Job]) -> None:
        self.seeds = len(jobs)
        self.total_s = sum(job.scenario.duration_s for job in jobs)
        self.ended = 0
        self.failed = 0
        self._lengths = {(job.variant, job.seed): job.scenario.duration_s for job in jobs}
        self._running: dict[tuple[str, int], float] = {}
        self._ended_s = 0.0

    @property
    def virtual_s(self) -> float:
        """The virtual time simulated so far. A seed that failed early counts in full."""
        return self._ended_s + sum(self._running.values())

    @property
    def text(self) -> str:
        words = (
            f"{self.ended} of {self.seeds} seeds"
            if self.seeds > 1
            else f"{duration(self.virtual_s)} simulated"
        )
        return words + (f", {self.failed} failed" if self.failed else "")

    def progress(self, job: Job, virtual_s: float) -> None:
        self._running[job.variant, job.seed] = virtual_s

    def finished(self, result: SeedResult) -> None:
        key = (result.variant, result.seed)
        self._running.pop(key, None)
        self._ended_s += self._lengths[key]
        self.ended += 1
        self.failed += result.verdict == "failed"


class BarView:
    """One progress bar over the virtual time of all seeds. Failures are printed above it."""

    def __init__(self, console: Console, name: str, jobs: Sequence[Job]) -> None:
        self._totals = _Totals(jobs)
        self._bar = Progress(
            TextColumn("[bold]{task.description}[/]"),
            BarColumn(bar_width=40),
            TextColumn("{task.percentage:>3.0f} %"),
            TextColumn("{task.fields[text]}"),
            TimeElapsedColumn(),
            TextColumn("left"),
            TimeRemainingColumn(),
            console=console,
        )
        self._task = self._bar.add_task(name, total=self._totals.total_s, text=self._totals.text)

    def __enter__(self) -> BarView:
        self._bar.__enter__()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._bar.__exit__(*exc_info)

    def progress(self, job: Job, virtual_s: float) -> None:
        self._totals.progress(job, virtual_s)
        self._show()

    def finished(self, result: SeedResult) -> None:
        self._totals.finished(result)
        if result.verdict == "failed":
            self._bar.console.print(_failed_line(result), style="red", markup=False, soft_wrap=True)
        self._show()

    def _show(self) -> None:
        self._bar.update(self._task, completed=self._totals.virtual_s, text=self._totals.text)


class LinesView:
    """Prints a progress line about every five seconds, and a line for each failed seed."""

    def __init__(self, console: Console, name: str, jobs: Sequence[Job]) -> None:
        self._console = console
        self._name = name
        self._totals = _Totals(jobs)
        self._began_s = time.perf_counter()
        self._due_s = LINES_EVERY_S

    def __enter__(self) -> LinesView:
        return self

    def __exit__(self, *exc_info: Any) -> None:
        return None

    def progress(self, job: Job, virtual_s: float) -> None:
        self._totals.progress(job, virtual_s)
        self._show()

    def finished(self, result: SeedResult) -> None:
        self._totals.finished(result)
        if result.verdict == "failed":
            self._print(_failed_line(result))
        self._show()

    def _show(self) -> None:
        elapsed_s = time.perf_counter() - self._began_s
        if elapsed_s >= self._due_s:
            self._due_s = elapsed_s + LINES_EVERY_S
            share = self._totals.virtual_s / self._totals.total_s
            self._print(f"{duration(elapsed_s):>6}  {self._name}  {share:4.0%}  {self._totals.text}")

    def _print(self, text: str) -> None:
        self._console.print(text, markup=False, soft_wrap=True)


def _failed_line(result: SeedResult) -> str:
    first = result.failures[0]
    return f"{seed_text(result)} failed at {first.at_s:.1f} s: {first.checker}: {first.what}"


def seed_text(result: SeedResult) -> str:
    return f"seed {result.seed}" + (f" of {result.variant}" if result.variant else "")
