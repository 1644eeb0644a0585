"""One machine, and data-parallel training on an infinitely fast network.

Both have the written spec, with a multiple of its rates and of its batch. A search on one seed doubles and halves
these until that no longer helps.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cache

from blake3 import blake3
from torch import Tensor

from benchmarks.quality.pretraining import workload
from benchmarks.quality.pretraining.swarms import written_spec
from benchmarks.quality.pretraining.workload import TINY, Llama, code_for
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.quality.worth.workloads import WorthTrainer
from gossamer.netsim.run.worth import descend, with_learning_rate
from gossamer.training.spec.run_spec import RunSpec

TUNING_SEED = 1
RATE_POWERS = range(-6, 7)
BATCH_POWERS = range(7)
CURVE_SHARES = tuple(point / 16 for point in range(1, 17))
"""The shares of a run after which the loss is measured."""


@dataclass(frozen=True, slots=True)
class Baseline:
    model: Llama = TINY
    is_continued: bool = False
    """True if AdamW continues a pretrained model on other code. Otherwise Muon starts from scratch."""
    length: float = 1.0
    """This, ``batch`` and ``rate`` are multiples of the written spec's."""
    batch: float = 1.0
    rate: float = 1.0

    def spec(self, seed: int) -> RunSpec:
        spec = written_spec(self.model, is_continued=self.is_continued)
        batch = round(self.batch * spec.train.batch)
        steps = round(self.length * spec.train.steps * spec.train.batch / batch)
        spec = with_overrides(spec, [f"seed={seed}", f"train.steps={steps}", f"train.batch={batch}"])
        return with_learning_rate(spec, self.rate * spec.optimizer.learning_rate)

    def train(self, seed: int) -> WorthTrainer:
        trainer = trainer_of(self.spec(seed), self.model, is_continued=self.is_continued)
        trainer.run_slice(trainer.spec.train.steps)
        return trainer

    def _measure(self, seed: int) -> Outcome:
        trainer = trainer_of(self.spec(seed), self.model, is_continued=self.is_continued)
        curve = []
        for share in CURVE_SHARES:
            trainer.run_slice(math.ceil(share * trainer.spec.train.steps) - trainer.step)
            curve.append((share, trainer.evaluate()))
        return Outcome(loss=curve[-1][1], curve=tuple(curve))

    def outcome(self, trials: Trials, seed: int) -> Outcome:
        spec = self.spec(seed)
        key = blake3(repr((self.model, spec.optimizer, spec.train, seed)).encode()).hexdigest()
        return trials.outcome(key, f"{self}, seed {seed}", lambda: self._measure(seed))

    def loss(self, trials: Trials, seed: int = TUNING_SEED) -> float:
        return self.outcome(trials, seed).loss

    def with_best_rate(self, trials: Trials) -> Baseline:
        candidates = {power: replace(self, rate=self.rate * 2**power) for power in RATE_POWERS}
        return candidates[descend(lambda power: candidates[power].loss(trials), 0, RATE_POWERS)]

    def with_best_rate_and_batch(self, trials: Trials) -> Baseline:
        tuned = self.with_best_rate(trials)
        candidates = {power: replace(tuned, batch=2.0**power) for power in BATCH_POWERS}
        start = round(math.log2(self.batch))
        best = candidates[descend(lambda power: candidates[power].loss(trials), start, BATCH_POWERS)]
        return best if best == tuned else best.with_best_rate_and_batch(trials)


def trainer_of(
    spec: RunSpec, model: Llama = TINY, *, is_continued: bool, peer: str = "", part: tuple[int, int] = (0, 1)
) -> WorthTrainer:
    code = replace(code_for(is_continued=is_continued), part=part)
    start = _pretrained_weights(model) if is_continued else None
    return workload.trainer_of(spec, model, code, start, peer)


@cache
def _pretrained_weights(model: Llama) -> Tensor:
    return Baseline(model, batch=4.0).train(seed=0).read()
