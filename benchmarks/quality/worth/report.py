"""Computes the worth of each row, and formats the tables."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from benchmarks.quality.worth.baselines import Rival
from benchmarks.quality.worth.rows import Row
from benchmarks.quality.worth.store import Outcome
from benchmarks.sim.experiments import as_markdown
from gossamer.netsim.run.worth import worth_of


@dataclass(frozen=True, slots=True)
class RowResult:
    row: Row
    outcomes: Mapping[int, Outcome]
    """By seed."""
    rival: Rival

    def worth_cell(self, seed: int) -> str:
        run = self.outcomes.get(seed)
        if run is None:
            return ""
        return f"**{worth_of(run.loss, run.time_s, self.rival.curve(seed, run.loss)).text(2)}**"

    def cells(self, seeds: Sequence[int]) -> list[str]:
        row = self.row
        runs = self.outcomes
        return [
            row.workload.title,
            row.title,
            *map(self.worth_cell, seeds),
            f"{sum(row.speeds):.3g}",
            f"{fmean(run.loss for run in runs.values()):.3f}",
            f"{fmean(self.rival.loss(self.rival.tuned(), seed) for seed in runs):.3f}",
            f"{fmean(run.time_s for run in runs.values()) / 60:.1f}",
            f"{row.alone_s / 60:.1f}",
            f"{fmean(run.merges for run in runs.values()):.0f}",
        ]


def worth_table(results: Sequence[RowResult]) -> str:
    """Each seed has a column for its worth. The other figures are means over the seeds."""
    seeds = sorted({seed for result in results for seed in result.outcomes})
    worths = [f"Worth, seed {seed}" for seed in seeds]
    header = ["Job", "Speeds", *worths, "Ideal", "Loss", "Loss alone", "Minutes", "Minutes alone", "Merges"]
    return as_markdown([header, *(result.cells(seeds) for result in results)])


def rival_table(results: Sequence[RowResult]) -> str:
    """List the single machine's runs that ``worth_table`` has used."""
    lines = {}
    for result in results:
        row = result.row
        for setting, losses in result.rival.tried.items():
            train = setting.apply(row.spec(1)).train
            size = f"{train.steps:,} × {train.batch * row.workload.model.context:,}"
            by_seed = ", ".join(f"{loss:.3f}" for loss in losses.values())
            lines[row.workload.title, setting] = [
                row.workload.title,
                size,
                f"{setting.rate_factor:.2f}",
                by_seed,
            ]
    header = ["One machine", "Steps × tokens", "Multiple of the default rate", "Loss"]
    return as_markdown([header, *(lines[key] for key in sorted(lines))])
