"""One machine, and data-parallel training on an infinitely fast network.

Both have a member's spec, with a multiple of its rates and of its batch. A search on one seed doubles and halves
these until that no longer helps.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from blake3 import blake3

from benchmarks.quality.pretraining.jobs import Job
from benchmarks.quality.pretraining.progress import Progress
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.store import Outcome, Trials
from gossamer.netsim.run.worth import descend, with_learning_rate
from gossamer.training.spec.pretraining import with_step_size
from gossamer.training.spec.run_spec import RunSpec

TUNING_SEED = 1
RATE_POWERS = range(-6, 7)
BATCH_POWERS = range(8)
CURVE_SHARES = tuple(point / 16 for point in range(1, 17))
"""The shares of a run after which the loss is measured."""


def best_batch_and_rate(
    loss_at: Callable[[float, float], float], batch: float, rate: float
) -> tuple[float, float]:
    """Double and halve the rate and the batch in turn, until that no longer helps."""
    best_rate = rate * 2 ** descend(lambda power: loss_at(batch, rate * 2**power), 0, RATE_POWERS)
    start = round(math.log2(batch))
    best_batch = 2.0 ** descend(lambda power: loss_at(2.0**power, best_rate), start, BATCH_POWERS)
    return (batch, best_rate) if best_batch == batch else best_batch_and_rate(loss_at, best_batch, best_rate)


@dataclass(frozen=True, slots=True)
class Baseline:
    job: Job
    length: float = 1.0
    """This, ``batch`` and ``rate`` are multiples of a member's."""
    batch: float = 1.0
    rate: float = 1.0

    def spec(self, seed: int) -> RunSpec:
        member = self.job.spec(seed)
        tokens = self.length * member.train.steps * member.step_tokens
        spec = with_step_size(member, round(self.batch * member.step_tokens), tokens)
        steps = max(1, round(tokens / spec.step_tokens))
        warmup = min(spec.optimizer.warmup_steps, member.optimizer.warmup_steps)
        spec = with_overrides(spec, [f"train.steps={steps}", f"optimizer.warmup_steps={warmup}"])
        return with_learning_rate(spec, self.rate * spec.optimizer.learning_rate)

    def _measure(self, seed: int) -> Outcome:
        spec = self.spec(seed)
        team, curve, progress = self.job.team(spec, 1), [], Progress()
        for share in CURVE_SHARES:
            for step in range(team.steps[0], math.ceil(share * spec.train.steps)):
                team.step({0: 1.0}, step)
                progress.show(step / spec.train.steps)
            curve.append((share, team.evaluate(team.read(0, slice(None)))))
        return Outcome(loss=curve[-1][1], curve=tuple(curve))

    def outcome(self, trials: Trials, seed: int) -> Outcome:
        spec = self.spec(seed)
        key = blake3(repr((self.job, spec.optimizer, spec.train, seed)).encode()).hexdigest()
        what = f"one machine, length {self.length:g}, batch {self.batch:g}, rate {self.rate:g}, seed {seed}"
        return trials.outcome(key, what, lambda: self._measure(seed))

    def loss(self, trials: Trials, seed: int = TUNING_SEED) -> float:
        return self.outcome(trials, seed).loss

    def with_best_rate(self, trials: Trials) -> Baseline:
        candidates = {power: replace(self, rate=self.rate * 2**power) for power in RATE_POWERS}
        return candidates[descend(lambda power: candidates[power].loss(trials), 0, RATE_POWERS)]

    def with_best_rate_and_batch(self, trials: Trials) -> Baseline:
        batch, rate = best_batch_and_rate(
            lambda batch, rate: replace(self, batch=batch, rate=rate).loss(trials), self.batch, self.rate
        )
        return replace(self, batch=batch, rate=rate)
