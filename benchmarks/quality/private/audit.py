"""Plant records in one member's data, and measure how well its adapters reveal them.

    python -m benchmarks.quality.private.audit [--seed N] [--epsilons 8 3]

The canaries are random words, which a model can only memorize. Half of them are trained on. The attacker scores each by
how much training has lowered its loss. An AUC of 0.5 is guessing. This is one attack, so it cannot prove the guarantee.
"""

from __future__ import annotations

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
from gossamer.training.spec.privacy import PRIVATE_EPOCHS

PLANTED, WORDS = 400, 8


def canaries(seed: int) -> list[str]:
    """Each word is one token, so all canaries have the same length."""
    vocabulary = transformers.AutoTokenizer.from_pretrained(model_folder()).get_vocab()
    words = sorted(
        f" {token[1:]}"
        for token in vocabulary
        if token[0] == "Ġ" and token[1:].isascii() and token[1:].isalpha()
    )
    rng = random.Random(seed)
    return ["".join(rng.choices(words, k=WORDS)) for _ in range(2 * PLANTED)]


@torch.no_grad()
def losses(trainer: Trainer, texts: Sequence[str]) -> torch.Tensor:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder())
    ids = torch.tensor([row[:WORDS] for row in tokenizer(list(texts))["input_ids"]])
    return F.cross_entropy(trainer.task.model(ids[:, :-1]).mT, ids[:, 1:], reduction="none").sum(1)


def attack(epsilon: float | None, seed: int) -> float:
    """Return the AUC. Both kinds of run take the same number of epochs."""
    candidates = canaries(seed)
    texts = [*divided(seed, 1, by_topic=False)[0][0], *candidates[:PLANTED]]
    if epsilon:
        spec = private_spec(epsilon, PRIVATE_EPOCHS, len(texts))
    else:
        spec = ordinary_spec(ORDINARY.batch, PRIVATE_EPOCHS, texts)
        spec = with_learning_rate(spec, ORDINARY.rate * spec.optimizer.learning_rate)
    trainer = trainer_of(spec, texts, [], seed=seed)
    before = losses(trainer, candidates)
    trainer.run_slice(spec.train.steps)
    scores = before - losses(trainer, candidates)
    return float(mannwhitneyu(scores[:PLANTED], scores[PLANTED:]).statistic) / PLANTED**2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument("--epsilons", type=float, nargs="+", default=[8.0])
    arguments = parser.parse_args()
    set_up_trials()
    print(f"guessing: AUC 0.5, with a standard error of {math.sqrt((2 * PLANTED + 1) / 12) / PLANTED:.3f}")
    for epsilon in (None, *arguments.epsilons):
        name = f"epsilon {epsilon:g}" if epsilon else "without privacy"
        print(f"{name}: AUC {attack(epsilon, arguments.seed):.3f}", flush=True)


if __name__ == "__main__":
    main()
