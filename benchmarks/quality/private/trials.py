"""One training run of the benchmark, stored by its spec. After changing the code, pass a new file to --kept."""

import sys
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from benchmarks.quality.private.job import RECORDS, divided, ordinary_spec, private_spec, trainer_of
from benchmarks.quality.private.swarm import Trained, train_together
from benchmarks.quality.private.with_opacus import train_with_opacus
from benchmarks.quality.trials import with_overrides
from benchmarks.stored_results import ResultStore, StoredRow
from gossamer.netsim.run.worth import with_learning_rate
from gossamer.training.spec.privacy import PRIVATE_EPOCHS
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

KEPT = Path("benchmarks/results/private.jsonl")
SEED = 2


class Outcome(StoredRow, frozen=True, kw_only=True):
    trial: str
    steps: int
    loss: float
    step_s: float
    rejected_share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    members: int = 1
    epsilon: float | None = None
    """None trains without clipping and noise."""
    by_topic: bool = False
    alone: int | None = None
    """If set, only the member with this number trains."""
    pools_with_opacus: bool = False
    rate: float = 1.0
    """A multiple of the spec's."""
    epochs: float = PRIVATE_EPOCHS
    batch: int = 8
    """Without noise, the packed sequences in a step."""
    overrides: tuple[str, ...] = ()

    def outcome(self, store: ResultStore[Outcome], seed: int) -> Outcome:
        data, held_out = divided(seed, self.members, by_topic=self.by_topic)
        if self.alone is not None:
            data = [data[self.alone]]
        if self.pools_with_opacus:
            data = [[text for texts in data for text in texts]]
        spec = self._spec(data[0])
        key = blake3(canonical_bytes(spec) + repr((data, seed, self.pools_with_opacus)).encode()).hexdigest()
        if known := store.get(key):
            return known
        trained = self._train(spec, data, held_out, seed)
        print(f"{self}, seed {seed}: {trained}", file=sys.stderr, flush=True)
        return store.add(
            Outcome(key=key, trial=f"{self}, seed {seed}", steps=spec.train.steps, **trained._asdict())
        )

    def _spec(self, texts: list[str]) -> RunSpec:
        if self.epsilon is None:
            spec = ordinary_spec(self.batch, self.epochs, divided(0, 1, by_topic=False)[0][0])
        else:
            spec = private_spec(self.epsilon, self.epochs, max(RECORDS, len(texts)))
        return with_learning_rate(
            with_overrides(spec, self.overrides), self.rate * spec.optimizer.learning_rate
        )

    def _train(self, spec: RunSpec, data: list[list[str]], held_out: list[str], seed: int) -> Trained:
        if self.pools_with_opacus:
            return train_with_opacus(spec, data[0], held_out, seed)
        return train_together(
            [
                trainer_of(spec, texts, () if member else held_out, seed=seed, member=member)
                for member, texts in enumerate(data)
            ]
        )


ORDINARY = Trial(rate=4.0, epochs=2.0)
"""The best of the rates and lengths that were tried without noise, both alone and with four members."""
