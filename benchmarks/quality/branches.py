"""Compare the mean of two branches with each of them, for a small GPT that is trained from scratch.

    python -m benchmarks.quality.branches [--seed 1]

Two trainers share their first steps, and then train apart on different batches of the same
text. The output is the held-out loss in nats per byte, and what a node would keep.
"""

import argparse

import torch
from torch import Tensor

from gossamer.node.weights.branches.verdicts import BranchLosses, choose
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.trainer import Trainer
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id

SPEC = """
name = "branches"
seed = {seed}
model = {{ kind = "gpt", layers = 2, width = 64, heads = 2, context = 64 }}
train = {{ steps = 3000, batch = 8 }}
"""
FORKS = (100, 1000)
APART = ((50, 50), (300, 300), (300, 50), (1500, 1500), (1500, 300))


def train_apart(spec: RunSpec, corpus: Corpus, fork: bytes, peer: str) -> dict[int, Tensor]:
    """Return the weights of one branch after each number of steps in ``APART``."""
    trainer = Trainer.build(spec, corpus, run=run_id(spec), peer=peer, device="cpu")
    trainer.load(fork)
    weights, first = {}, trainer.step
    for steps in sorted({steps for pair in APART for steps in pair}):
        trainer.run_slice(first + steps - trainer.step)
        weights[steps] = trainer.read().clone()
    return weights


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=1)
    spec = parse_run_spec(SPEC.format(seed=parser.parse_args().seed))
    torch.set_num_threads(1)
    corpus = Corpus.load("stdlib", None)
    trunk = Trainer.build(spec, corpus, run=run_id(spec), peer="both", device="cpu")
    initial = trunk.evaluate()
    print(f"{trunk.layout.total:,} parameters\ntogether  apart         first  second  mean   kept")
    for together in FORKS:
        trunk.run_slice(together - trunk.step)
        first, second = (train_apart(spec, corpus, trunk.save(), peer) for peer in ("first", "second"))
        for longer, shorter in APART:
            mean = weighted_average([(first[longer], longer), (second[shorter], shorter)])
            own, other, averaged = map(trunk.evaluate, (first[longer], second[shorter], mean))
            kept = choose(BranchLosses(own, other, averaged, initial), other_is_longer=False, same_data=True)
            print(
                f"{together:8}  {longer:4} + {shorter:4}   {own:.3f}  {other:.3f}   {averaged:.3f}  {kept}",
                flush=True,
            )


if __name__ == "__main__":
    main()
