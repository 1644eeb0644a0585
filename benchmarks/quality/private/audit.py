"""Plant records in one member's data, and measure how well its adapters reveal them.

    python -m benchmarks.quality.private.audit [--seed N] [--epsilons 8 3]

The canaries are random words, which a model can only memorize. Half of the candidates are trained on. One attack scores
each by its loss. The calibrated attack subtracts its loss under adapters that were trained on other canaries.
An AUC of 0.5 is guessing. A failed attack does not prove the guarantee.
"""

import argparse
import math
import random
from collections.abc import Sequence

import torch
import transformers
from scipy.stats import mannwhitneyu
from torch.nn import functional as F

from benchmarks.quality.private.job import divided, model_folder, ordinary_spec, private_spec, trainer_of
from benchmarks.quality.private.trials import ORDINARY, SEED
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.netsim.run.worth import with_learning_rate
from gossamer.training.inner.trainer import Trainer

PLANTED, WORDS = 200, 24
EPOCHS = 6
"""Twice the default for a private run, so that adapters without noise memorize."""


def canaries(seed: int) -> list[str]:
    """Each word is one token, so all canaries have the same length."""
    vocabulary = transformers.AutoTokenizer.from_pretrained(model_folder()).get_vocab()
    words = sorted(
        f" {token[1:]}"
        for token in vocabulary
        if token[0] == "Ġ" and token[1:].isascii() and token[1:].isalpha()
    )
    rng = random.Random(seed)
    return ["".join(rng.choices(words, k=WORDS)) for _ in range(3 * PLANTED)]


@torch.no_grad()
def losses(trainer: Trainer, texts: Sequence[str]) -> torch.Tensor:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder())
    ids = torch.tensor([row[:WORDS] for row in tokenizer(list(texts))["input_ids"]])
    return F.cross_entropy(trainer.task.model(ids[:, :-1]).mT, ids[:, 1:], reduction="none").sum(1)


def trained_with(planted: Sequence[str], epsilon: float | None, seed: int) -> Trainer:
    texts = [*divided(seed, 1, by_topic=False)[0][0], *planted]
    if epsilon:
        spec = private_spec(epsilon, EPOCHS, len(texts))
    else:
        spec = ordinary_spec(ORDINARY.batch, EPOCHS, texts)
        spec = with_learning_rate(spec, ORDINARY.rate * spec.optimizer.learning_rate)
    trainer = trainer_of(spec, texts, [], seed=seed)
    trainer.run_slice(spec.train.steps)
    return trainer


def auc(scores: torch.Tensor) -> float:
    """The planted canaries come first."""
    return float(mannwhitneyu(scores[:PLANTED], scores[PLANTED:]).statistic) / PLANTED**2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument("--epsilons", type=float, nargs="+", default=[8.0])
    arguments = parser.parse_args()
    set_up_trials()
    print(f"guessing: AUC 0.5, with a standard error of {math.sqrt((2 * PLANTED + 1) / 12) / PLANTED:.3f}")
    texts = canaries(arguments.seed)
    candidates, others = texts[: 2 * PLANTED], texts[2 * PLANTED :]
    reference = losses(trained_with(others, None, arguments.seed), candidates)
    for epsilon in (None, *arguments.epsilons):
        name = f"epsilon {epsilon:g}" if epsilon else "without privacy"
        found = losses(trained_with(candidates[:PLANTED], epsilon, arguments.seed), candidates)
        print(f"{name}: AUC {auc(-found):.3f} by loss, {auc(reference - found):.3f} calibrated", flush=True)


if __name__ == "__main__":
    main()
