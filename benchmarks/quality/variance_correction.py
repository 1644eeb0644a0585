"""Measure how many rounds variance-corrected averaging needs to reach the final loss of plain averaging.

    python -m benchmarks.quality.variance_correction [--seeds 1 2] [--nodes 16] [--steps N]

Nodes train the GPT of ``benchmarks.quality.methods`` in lockstep. In each round they take five steps and mix with one
random peer. They start once from different weights, where averaging loses variance, and once from equal weights,
where it does not. The loss is the mean held-out loss of the nodes' own models, in nats per byte. The exit code is 1
if, from different weights, correction needs more than half the rounds. There is no target for equal weights.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from benchmarks.quality.lockstep import exchange_once, with_overrides
from benchmarks.quality.spec import base_spec
from benchmarks.quality.trials import Trial, trainers
from benchmarks.sim.experiments import as_markdown
from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import MixingRuleName

EVERY_STEPS = 5
MEASURED_EVERY = 6
"""Rounds between evaluations."""
MEASURED_BYTES = 16_384
"""Held-out bytes per node and evaluation."""
SHARE_OF_ROUNDS_MAX = 0.5


@dataclass(frozen=True, slots=True)
class LossCurve:
    rounds: tuple[int, ...]
    losses: tuple[float, ...]
    """The mean over the nodes after each of ``rounds``."""
    merged: float
    """The loss of the exact average of all nodes at the end."""

    def reaches(self, loss: float) -> int | None:
        """Return the first evaluated round with a loss of at most ``loss``, or None."""
        return next((at for at, value in zip(self.rounds, self.losses, strict=True) if value <= loss), None)


def train(spec: RunSpec, rule: MixingRuleName, corpus: Corpus, nodes: int) -> LossCurve:
    """Train a swarm in lockstep with the mixing rule ``rule``."""
    spec = with_overrides(spec, [f'exchange.rule="{rule}"'])
    swarm = trainers(Trial(spec=spec, nodes=nodes), corpus)
    rng = random.Random(spec.seed)
    codec = WEIGHT_CODECS[spec.exchange.wire]
    rounds, losses = [], []
    total = spec.train.steps // EVERY_STEPS
    for round_ in range(1, total + 1):
        for trainer in swarm:
            trainer.run_slice(EVERY_STEPS)
        exchange_once(swarm, 0, [codec.encode(trainer.read(0)) for trainer in swarm], spec, rng)
        if round_ % MEASURED_EVERY == 0 or round_ == total:
            rounds.append(round_)
            losses.append(statistics.fmean(node.evaluate(bytes_max=MEASURED_BYTES) for node in swarm))
    average = weighted_average([(trainer.read(), trainer.tokens) for trainer in swarm])
    return LossCurve(tuple(rounds), tuple(losses), swarm[0].evaluate(average, bytes_max=MEASURED_BYTES))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--steps", type=int, default=600)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    corpus = Corpus.load("stdlib", None)
    rows, met = [], True
    for init in ("per-peer", "shared"):
        for seed in arguments.seeds:
            spec = with_overrides(
                base_spec(arguments.steps, seed, {"exchange": {"every_steps": EVERY_STEPS}}),
                [f'init="{init}"', 'schedule.preset="constant"'],
            )
            plain, corrected = (
                train(spec, rule, corpus, arguments.nodes) for rule in ("mean", "variance_corrected")
            )
            rows.append(row(init, seed, plain, corrected))
            print(" | ".join(rows[-1]), file=sys.stderr, flush=True)
            reached = corrected.reaches(plain.losses[-1])
            if init == "per-peer":
                met = met and reached is not None and reached <= SHARE_OF_ROUNDS_MAX * plain.rounds[-1]
    print(as_markdown([HEADER, *rows]))
    return 0 if met else 1


HEADER = [
    "initial weights",
    "seed",
    "rounds",
    "final loss, plain",
    "rounds to match it, corrected",
    "fraction of rounds",
    "final loss, corrected",
    "merged loss: plain, corrected",
]


def row(init: str, seed: int, plain: LossCurve, corrected: LossCurve) -> Sequence[str]:
    reached = corrected.reaches(plain.losses[-1])
    return [
        {"per-peer": "different", "shared": "equal"}[init],
        str(seed),
        str(plain.rounds[-1]),
        f"{plain.losses[-1]:.4f}",
        "never" if reached is None else str(reached),
        "-" if reached is None else f"{reached / plain.rounds[-1]:.2f}",
        f"{corrected.losses[-1]:.4f}",
        f"{plain.merged:.4f}, {corrected.merged:.4f}",
    ]


if __name__ == "__main__":
    sys.exit(main())
