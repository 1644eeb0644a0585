"""Compare the plans for teaching a pretrained model a language, on one machine and with equal tokens.

    python -m benchmarks.quality.language [--models pythia-70m distilgpt2] [--language pl] [--tokens N] [--methods ...]

Ranks are scaled by the model's width, to the shares that ranks 16 and 128 have of an 8B model. The text is from
Debian's fortune packages. Results are stored by their specs. After changing the code, pass a new file to --kept.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
from blake3 import blake3

from benchmarks.quality.language.job import Job
from benchmarks.quality.language.low_rank import replace_rows
from benchmarks.quality.language.texts import GENERAL
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.sim.experiments import as_markdown
from benchmarks.stored_results import ResultStore, StoredRow
from gossamer.netsim.run.worth import descend, with_learning_rate
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

MODELS = {
    "pythia-14m": "EleutherAI/pythia-14m",
    "pythia-70m": "EleutherAI/pythia-70m",
    "distilgpt2": "distilbert/distilgpt2",
}
KEPT = Path("benchmarks/results/language.jsonl")
WIDTH_PER_RANK, TUNING_WIDTH_PER_RANK = 4096 // 128, 4096 // 16
GENERAL_SHARE = 0.1


class Losses(StoredRow, frozen=True, kw_only=True):
    trial: str
    new: float
    general: float
    trained: int


@dataclass(frozen=True, slots=True)
class Trial:
    job: Job
    spec: RunSpec
    rate: float = 1.0
    """A multiple of the spec's."""
    general_share: float = 0.0
    has_low_rank_embeddings: bool = False
    is_untrained: bool = False

    def losses(self, store: ResultStore[Losses], name: str) -> Losses:
        conditions = self.rate, self.general_share, self.has_low_rank_embeddings, self.is_untrained
        key = blake3(canonical_bytes(self.spec) + repr(conditions).encode()).hexdigest()
        return store.get(key) or store.add(self._measure(key, f"{self.job}, {name}, rate x {self.rate:g}"))

    def with_best_rate(self, store: ResultStore[Losses], name: str, first_power: int) -> Trial:
        """Double and halve the rate until that no longer helps."""
        power = descend(
            lambda each: replace(self, rate=2.0**each).losses(store, name).new, first_power, range(-5, 6)
        )
        return replace(self, rate=2.0**power)

    def _measure(self, key: str, description: str) -> Losses:
        spec = with_learning_rate(self.spec, self.rate * self.spec.optimizer.learning_rate)
        task = self.job.task(spec, self.general_share)
        if self.has_low_rank_embeddings and spec.lora:
            replace_rows(task.model, spec.lora.rank)
        trainer = Trainer(spec, task, run=b"", peer="")
        trainer.run_slice(0 if self.is_untrained else spec.train.steps)
        new = trainer.evaluate()
        task.language = GENERAL
        general = trainer.evaluate()
        print(f"{description}: {new:.3f}, general {general:.3f}", file=sys.stderr, flush=True)
        return Losses(key=key, trial=description, new=new, general=general, trained=trainer.layout.total)


def _old(job: Job) -> Trial:
    return Trial(job, job.fine_tune(max(1, job.info.width // TUNING_WIDTH_PER_RANK)))


def _new(job: Job) -> Trial:
    return Trial(job, job.adapters(job.info.width // WIDTH_PER_RANK))


def _frozen_embeddings(job: Job) -> Trial:
    spec = _new(job).spec
    assert spec.lora is not None
    lora = msgspec.structs.replace(spec.lora, train_rows=msgspec.UNSET)
    return Trial(job, msgspec.structs.replace(spec, model=msgspec.structs.replace(spec.model, lora=lora)))


METHODS: dict[str, Callable[[Job], Trial]] = {
    "base": lambda job: replace(_old(job), is_untrained=True),
    "old": _old,
    "old-tuned": _old,
    "full": lambda job: Trial(job, job.full()),
    "new": _new,
    "mixed": lambda job: replace(_new(job), general_share=GENERAL_SHARE),
    "frozen": _frozen_embeddings,
    "low-rank": lambda job: replace(_new(job), has_low_rank_embeddings=True),
    "public": lambda job: Trial(job, for_strangers(_new(job).spec)),
}
FIRST_POWERS = {"old-tuned": 1, "full": 0}
"""These methods get their best rate. The search starts at this power of two."""


def table(job: Job, methods: Sequence[str], store: ResultStore[Losses]) -> str:
    trials = {name: METHODS[name](job) for name in methods}
    for name in FIRST_POWERS.keys() & trials.keys():
        trials[name] = trials[name].with_best_rate(store, name, FIRST_POWERS[name])
    losses = {name: trial.losses(store, name) for name, trial in trials.items()}

    def closed(loss: float) -> str:
        if not {"old", "full"} <= losses.keys():
            return ""
        return f"{(losses['old'].new - loss) / (losses['old'].new - losses['full'].new):.0%}"

    rows = [
        [
            name,
            f"{trials[name].rate:g}",
            f"{each.trained:,}",
            f"{each.new:.3f}",
            closed(each.new),
            f"{each.general:.3f}",
        ]
        for name, each in losses.items()
    ]
    return as_markdown([[job.model, "Rate", "Trained", "New language", "Gap closed", "English"], *rows])


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["pythia-70m", "distilgpt2"])
    parser.add_argument("--language", default="pl", help="the defaults were chosen on cs")
    parser.add_argument("--tokens", type=int, default=100_000)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args(argv)
    set_up_trials()
    store = ResultStore(arguments.kept, Losses)
    for model in arguments.models:
        print(
            table(Job(MODELS[model], arguments.language, arguments.tokens), arguments.methods, store),
            end="\n\n",
        )


if __name__ == "__main__":
    main()
