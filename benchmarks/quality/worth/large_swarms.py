"""Measure what more members add, with the production trainers in lockstep and no network.

    python -m benchmarks.quality.worth.large_swarms lora 16x192 16x384 64x192 64x192@1.41 [--every 32] [--seed 1]

Each trial is MEMBERSxSTEPS, optionally followed by a factor on the recipe's learning rate. Merges are exact and
instant, and as frequent in a large swarm as in a small one. A real network would slow the large swarm down more.
"""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.quality.worth.fast_decoder import use_fast_decoder
from benchmarks.quality.worth.rows import Row
from benchmarks.quality.worth.workloads import CODE_14M, SCRATCH, Workload, WorthTrainer, task_of, trainer_of
from gossamer.netsim.run.worth import with_learning_rate
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.state import OuterStage, OuterState, outer_optimizer_of
from gossamer.training.outer.swarm_scaling import SwarmGain, momentum_share
from gossamer.training.outer.variance_correction import correction_factor
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec

WORKLOADS = {
    "lora": CODE_14M,
    "scratch": replace(SCRATCH, model=GptSpec(layers=2, width=48, heads=3, context=64)),
}


@dataclass(frozen=True, slots=True)
class Trial:
    members: int
    steps: int
    rate_factor: float = 1.0

    @classmethod
    def parse(cls, text: str) -> Trial:
        if not (match := re.fullmatch(r"([1-9]\d*)x([1-9]\d*)(?:@([\d.]+))?", text)):
            raise ValueError(text)
        return cls(int(match[1]), int(match[2]), float(match[3] or 1))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("trials", type=Trial.parse, nargs="+")
    parser.add_argument("--every", type=int, default=32, help="steps between merges")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    set_up_trials()
    for trial in arguments.trials:
        began_s = time.process_time()
        loss = train(WORKLOADS[arguments.workload], trial, every=arguments.every, seed=arguments.seed)
        print(
            f"{trial.members} members, {trial.steps} steps, rate x {trial.rate_factor:g}: {loss:.4f}"
            f" ({time.process_time() - began_s:.0f} s of CPU)",
            flush=True,
        )


def train(workload: Workload, trial: Trial, *, every: int, seed: int) -> float:
    """Return the held-out loss of the final merge."""
    spec = Row(workload=replace(workload, steps=trial.steps), variant="", title="").spec(seed)
    spec = with_learning_rate(spec, trial.rate_factor * spec.optimizer.learning_rate)
    trainers = [_trainer(workload, spec, f"member-{number}") for number in range(trial.members)]
    optimizer = outer_optimizer_of(spec.outer)
    assert optimizer is not None
    state, gain = OuterState.initial(trainers[0].read()), SwarmGain()
    while (step := trainers[0].step) < trial.steps:
        for trainer in trainers:
            trainer.write(state.global_weights)
            trainer.swarm_gain = gain.at(step)
        tokens = [trainer.run_slice(min(every, trial.steps - step)).tokens for trainer in trainers]
        deltas = [state.global_weights - trainer.read() for trainer in trainers]
        stage = OuterStage(trainers[0].step / trial.steps, momentum_share(spec, tokens))
        state = replace(
            optimizer.apply(state, _corrected_mean(deltas, trainers[0].layout.spans)), stage=stage
        )
        gain.merged(tokens, trainers[0].step)
    return trainers[0].evaluate(state.global_weights)


def _trainer(workload: Workload, spec: RunSpec, peer: str) -> WorthTrainer:
    task = task_of(workload, spec, seed=f"{spec.seed}/{peer}".encode())
    if not isinstance(workload.model, GptSpec):
        use_fast_decoder(task.model)
    return trainer_of(workload, spec, task, peer=peer)


def _corrected_mean(deltas: Sequence[Tensor], spans: Sequence[TensorSpan]) -> Tensor:
    stacked = torch.stack(list(deltas))
    mean = stacked.mean(dim=0)
    for span in spans:
        at = slice(span.start, span.stop)
        norms = stacked[:, at].norm(dim=1).tolist()
        mean[at] *= correction_factor(norms, [1.0] * len(norms), mean[at].norm().item())
    return mean


if __name__ == "__main__":
    main()
