"""Turns the outcomes of swarms into worths, and trains one machine for as many lengths as that takes."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from benchmarks.quality.pretraining.baselines import Baseline
from benchmarks.quality.pretraining.plot import Curve, draw
from benchmarks.quality.pretraining.rows import Row
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.sim.experiments import as_markdown
from gossamer.netsim.run.worth import worth_of

SHORTER = (1.0, 0.6, 0.35, 0.2)
LONGER = (1.0, 1.5, 2.25, 3.4)
"""The lengths of one machine's runs, as multiples of the default."""
FIRST_BATCH, FIRST_RATE = 8.0, 1.0
"""The search starts here, because the written batch is that of one member among several."""


class Report:
    def __init__(self, file: Path, seeds: Sequence[int]) -> None:
        self._file = file
        self._trials = Trials(file)
        self._seeds = seeds
        self._rows: list[list[str]] = []
        self._alone: dict[Baseline, list[float]] = {}

    def add_swarm(self, name: str, row: Row) -> None:
        outcomes = [row.outcome(name, seed, self._file) for seed in self._seeds]
        cycle, spec = row.cycle(), row.spec(0)
        details = [
            f"{fmean(each.merges for each in outcomes) / spec.model_shards:,.0f}",
            f"{fmean(each.bytes_per_member for each in outcomes) / 1e9:.1f}",
            f"{spec.model_shards * cycle.interval_s * cycle.busy_share * spec.train.steps / row.alone_s:.1f}",
            f"{cycle.interval_s:.0f}",
            f"{cycle.delay_s:.0f}",
            f"{fmean(each.rejected_share for each in outcomes):.2%}",
        ]
        self._add(name, row, outcomes, details[:2] if row.on_nodes else details)

    def add_data_parallel(self, name: str, row: Row) -> None:
        """All machines together read one machine's tokens, each in batches of a member's size."""
        machines = row.swarm.machines
        parallel = Baseline(row.job, batch=machines, rate=FIRST_RATE).with_best_rate(self._trials)
        time_s = row.alone_s / machines
        outcomes = [Outcome(loss=parallel.loss(self._trials, seed), time_s=time_s) for seed in self._seeds]
        self._add(f"{name}, data-parallel", row, outcomes, [])

    def _add(self, name: str, row: Row, outcomes: Sequence[Outcome], details: Sequence[str]) -> None:
        """All worths refer to the mean of one machine's losses."""
        loss = fmean(each.loss for each in outcomes)
        time_s = fmean(each.time_s for each in outcomes)
        curve = self._curve(row, [each.loss for each in outcomes])
        cells = [
            name,
            f"{time_s / 3600:.1f}",
            _listed([each.loss for each in outcomes]),
            worth_of(loss, time_s, curve).text(2),
            ", ".join(worth_of(each.loss, each.time_s, curve).text(2) for each in outcomes),
        ]
        self._rows.append([*cells, *details])

    def _curve(self, row: Row, losses: Sequence[float]) -> dict[float, float]:
        """Return one machine's loss by its time, on both sides of ``losses``. It is tuned at the default length."""
        tuned = self._tuned(row)
        curve: dict[float, float] = {}

        def loss_at(length: float) -> float:
            baseline = replace(tuned, length=length)
            self._alone[baseline] = [baseline.loss(self._trials, seed) for seed in self._seeds]
            return curve.setdefault(length * row.alone_s, fmean(self._alone[baseline]))

        for length in SHORTER:
            if loss_at(length) >= max(losses):
                break
        for length in LONGER:
            if loss_at(length) <= min(losses):
                break
        return curve

    def _tuned(self, row: Row) -> Baseline:
        first = Baseline(row.job, batch=FIRST_BATCH, rate=FIRST_RATE)
        return first.with_best_rate_and_batch(self._trials)

    def plot(self, rows: Mapping[str, Row], file: Path) -> None:
        """Draw swarms of one job, beside one machine's runs from the default length until one beats them all."""
        swarms = []
        for name, row in rows.items():
            outcomes = [row.outcome(name, seed, self._file) for seed in self._seeds]
            time_s = fmean(each.time_s for each in outcomes)
            swarms.append(Curve.mean_of(f"{len(row.swarm.members)} members", outcomes, time_s))
        job = next(iter(rows.values()))
        alone = []
        for length in LONGER:
            baseline = replace(self._tuned(job), length=length)
            outcomes = [baseline.outcome(self._trials, seed) for seed in self._seeds]
            alone.append(Curve.mean_of("One machine", outcomes, length * job.alone_s))
            if all(alone[-1].losses[-1] <= each.losses[-1] for each in swarms):
                break
        draw(alone, swarms, file)

    def tables(self) -> str:
        header = [
            "Row",
            "Hours",
            "Loss by seed",
            "Worth",
            "By seed",
            "Rotations",
            "GB sent",
            "Steps per rotation",
            "Interval, s",
            "Delay, s",
            "Rejected",
        ]
        swarms = [cells + [""] * (len(header) - len(cells)) for cells in self._rows]
        alone = [
            [
                *(f"{factor:g}" for factor in (each.length, each.batch, each.rate)),
                _listed(losses),
            ]
            for each, losses in self._alone.items()
        ]
        alone_header = ["One machine's length", "Batch", "Rate", "Loss by seed"]
        return f"{as_markdown([header, *swarms])}\n\n{as_markdown([alone_header, *sorted(alone)])}"


def _listed(losses: Sequence[float]) -> str:
    return ", ".join(f"{loss:.3f}" for loss in losses)
