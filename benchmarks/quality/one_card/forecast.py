"""Times a few steps and merges, to say how long the whole benchmark takes."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from benchmarks.quality.pretraining.baselines import TUNING_SEED, Baseline
from benchmarks.quality.pretraining.replay import Replay
from benchmarks.quality.pretraining.report import FIRST_BATCH
from benchmarks.quality.pretraining.rows import Row

SINGLE_MACHINE_LENGTHS = 8.5
"""The search for its rate and batch usually takes seven runs, and its curve a longer one."""
TIMED_STEPS = 3


@dataclass(frozen=True, slots=True)
class Forecast:
    total_s: float
    longest_s: float
    """Of a single run, which is what an interruption can cost."""
    tokens_max: float
    """What the longest run reads."""


def forecast(rows: Iterable[Row]) -> Forecast:
    swarms = [(row, *_swarm_costs(row)) for row in rows]
    alone_s = _alone_s(Baseline(swarms[0][0].job, batch=FIRST_BATCH))
    durations_s = [duration_s for _, duration_s, _ in swarms]
    return Forecast(
        total_s=SINGLE_MACHINE_LENGTHS * alone_s + sum(durations_s),
        longest_s=max(1.5 * alone_s, *durations_s),
        tokens_max=max(tokens for _, _, tokens in swarms),
    )


def _alone_s(baseline: Baseline) -> float:
    spec = baseline.spec(TUNING_SEED)
    team = baseline.job.team(spec, 1)
    return spec.train.steps * _mean_s(lambda: team.step({0: 1.0}, 0))


def _swarm_costs(row: Row) -> tuple[float, float]:
    """Return the seconds that the row's replay takes, and the tokens that it reads."""
    spec, cycle, members = row.spec(TUNING_SEED), row.cycle(), len(row.swarm.members)
    team = row.job.team(spec, members)
    real = row.swarm.real_spec()
    steps = spec.train.steps * real.epochs_for(members) / real.epochs_for(1)
    merges = steps / members * (row.alone_s / spec.train.steps) / cycle.busy_share / cycle.interval_s
    replay = Replay(row.swarm, cycle, spec, team)
    step_s = _mean_s(lambda: team.step({0: 1.0}, 0))
    merge_s = _mean_s(lambda: replay.merge_at_once(cycle.merges[0]))
    return steps * step_s + merges * merge_s, steps * spec.step_tokens


def _mean_s(action: Callable[[], object]) -> float:
    action()  # The first call compiles and allocates.
    began_s = time.perf_counter()
    for _ in range(TIMED_STEPS):
        action()
    return (time.perf_counter() - began_s) / TIMED_STEPS
