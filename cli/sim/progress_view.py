"""Show the progress of simulations: a bar on a terminal, and plain lines otherwise."""

import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

from gossamer.common.formatting import duration
from gossamer.netsim.results import SeedResult
from gossamer.netsim.run.campaign import Job

LINES_EVERY_S = 5.0


def progress_view(console: Console, name: str, jobs: Sequence[Job]) -> LinesView:
    return (BarView if console.is_terminal else LinesView)(console, name, jobs)


class LinesView(AbstractContextManager["LinesView"]):
    """A ``netsim.run.campaign.View`` that prints a progress line every few seconds, and each failed seed."""

    _failure_style: str | None = None

    def __init__(self, console: Console, name: str, jobs: Sequence[Job]) -> None:
        self._console = console
        self._name = name
        self._durations_s = {(job.variant, job.seed): job.scenario.duration_s for job in jobs}
        self._total_s = sum(self._durations_s.values())
        self._running_s: dict[tuple[str, int], float] = {}
        self._ended = self._failed = 0
        self._ended_s = 0.0
        self._began_s = time.perf_counter()
        self._due_s = LINES_EVERY_S

    def __exit__(self, *exc_info: Any) -> None:
        pass

    def progress(self, job: Job, virtual_s: float) -> None:
        key = job.variant, job.seed
        self._running_s[key] = min(virtual_s, self._durations_s[key])  # A seed's draw may lengthen it.
        self._show()

    def finished(self, result: SeedResult) -> None:
        key = (result.variant, result.seed)
        self._running_s.pop(key, None)
        self._ended_s += self._durations_s[key]
        self._ended += 1
        if result.verdict == "failed":
            self._failed += 1
            first = result.failures[0]
            line = f"{seed_text(result)} failed at {first.at_s:.1f} s: {first.checker}: {first.what}"
            self._console.print(line, style=self._failure_style, markup=False, soft_wrap=True)
        self._show()

    @property
    def _virtual_s(self) -> float:
        """The virtual time simulated so far. A seed that failed early counts in full."""
        return self._ended_s + sum(self._running_s.values())

    def _summary(self) -> str:
        seeds = len(self._durations_s)
        done = f"{self._ended} of {seeds} seeds" if seeds > 1 else f"{duration(self._virtual_s)} simulated"
        return done + (f", {self._failed} failed" if self._failed else "")

    def _show(self) -> None:
        elapsed_s = time.perf_counter() - self._began_s
        if elapsed_s >= self._due_s:
            self._due_s = elapsed_s + LINES_EVERY_S
            share = self._virtual_s / self._total_s
            line = f"{duration(elapsed_s):>6}  {self._name}  {share:4.0%}  {self._summary()}"
            self._console.print(line, markup=False, soft_wrap=True)


class BarView(LinesView):
    """Draws one bar over the virtual time of all seeds, inside its context. Failures are printed above it."""

    _failure_style = "red"

    def __init__(self, console: Console, name: str, jobs: Sequence[Job]) -> None:
        super().__init__(console, name, jobs)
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
        self._task = self._bar.add_task(name, total=self._total_s, text=self._summary())

    def __enter__(self) -> BarView:
        self._bar.start()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._bar.stop()

    def _show(self) -> None:
        self._bar.update(self._task, completed=self._virtual_s, text=self._summary())


def seed_text(result: SeedResult) -> str:
    return f"seed {result.seed}" + (f" of {result.variant}" if result.variant else "")
