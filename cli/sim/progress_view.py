"""How far simulations are: a bar on a terminal, lines anywhere else."""

from __future__ import annotations

import time
from collections.abc import Sequence
from types import TracebackType
from typing import Protocol

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

from gossamer.cli.views.status import duration
from gossamer.netsim.results import SeedResult
from gossamer.netsim.run.campaign import Job

LINES_EVERY_S = 5.0


# --- while it runs ------------------------------------------------------------------------------------------------


class ProgressView(Protocol):
    """Shows how a campaign gets on; a context manager around the time it may draw. Is a
    ``netsim.run.campaign.View``."""

    def __enter__(self) -> ProgressView: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def progress(self, job: Job, virtual_s: float) -> None:
        """``job`` has come so far."""

    def finished(self, result: SeedResult) -> None:
        """A seed has ended."""


def progress_view(console: Console, name: str, jobs: Sequence[Job]) -> ProgressView:
    """A bar when ``console`` is a terminal, else plain lines."""
    return (BarView if console.is_terminal else LinesView)(console, name, jobs)


class _Count:
    """How far all jobs together are."""

    def __init__(self, jobs: Sequence[Job]) -> None:
        self.seeds = len(jobs)
        self.total_s = sum(job.scenario.duration_s for job in jobs)
        self.ended = 0
        self.failed = 0
        self._lengths = {(job.variant, job.seed): job.scenario.duration_s for job in jobs}
        self._under_way: dict[tuple[str, int], float] = {}
        self._ended_s = 0.0

    @property
    def virtual_s(self) -> float:
        """Virtual time simulated; what failed early counts in full."""
        return self._ended_s + sum(self._under_way.values())

    @property
    def text(self) -> str:
        """In a few words."""
        words = (
            f"{self.ended} of {self.seeds} seeds"
            if self.seeds > 1
            else f"{duration(self.virtual_s)} simulated"
        )
        return words + (f", {self.failed} failed" if self.failed else "")

    def progress(self, job: Job, virtual_s: float) -> None:
        self._under_way[job.variant, job.seed] = virtual_s

    def finished(self, result: SeedResult) -> None:
        key = (result.variant, result.seed)
        self._under_way.pop(key, None)
        self._ended_s += self._lengths[key]
        self.ended += 1
        self.failed += result.verdict == "failed"


class BarView:
    """One bar over the virtual time of all seeds; failures stay above it."""

    def __init__(self, console: Console, name: str, jobs: Sequence[Job]) -> None:
        self._count = _Count(jobs)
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
        self._task = self._bar.add_task(name, total=self._count.total_s, text=self._count.text)

    def __enter__(self) -> BarView:
        self._bar.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._bar.__exit__(kind, error, trace)

    def progress(self, job: Job, virtual_s: float) -> None:
        """Move the bar."""
        self._count.progress(job, virtual_s)
        self._show()

    def finished(self, result: SeedResult) -> None:
        """Count it; say so at once if it failed."""
        self._count.finished(result)
        if result.verdict == "failed":
            self._bar.console.print(_failed_line(result), style="red", markup=False, soft_wrap=True)
        self._show()

    def _show(self) -> None:
        self._bar.update(self._task, completed=self._count.virtual_s, text=self._count.text)


class LinesView:
    """A line about every five seconds, and one for each seed that failed."""

    def __init__(self, console: Console, name: str, jobs: Sequence[Job]) -> None:
        self._console = console
        self._name = name
        self._count = _Count(jobs)
        self._began_s = time.perf_counter()
        self._due_s = LINES_EVERY_S

    def __enter__(self) -> LinesView:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        return None

    def progress(self, job: Job, virtual_s: float) -> None:
        """Print the line if it is due."""
        self._count.progress(job, virtual_s)
        self._show()

    def finished(self, result: SeedResult) -> None:
        """Count it; say so at once if it failed."""
        self._count.finished(result)
        if result.verdict == "failed":
            self._say(_failed_line(result))
        self._show()

    def _show(self) -> None:
        elapsed_s = time.perf_counter() - self._began_s
        if elapsed_s >= self._due_s:
            self._due_s = elapsed_s + LINES_EVERY_S
            share = self._count.virtual_s / self._count.total_s
            self._say(f"{duration(elapsed_s):>6}  {self._name}  {share:4.0%}  {self._count.text}")

    def _say(self, text: str) -> None:
        self._console.print(text, markup=False, soft_wrap=True)


def _failed_line(result: SeedResult) -> str:
    first = result.failures[0]
    return f"{seed_text(result)} failed at {first.at_s:.1f} s: {first.checker}: {first.what}"


def seed_text(result: SeedResult) -> str:
    return f"seed {result.seed}" + (f" of {result.variant}" if result.variant else "")
