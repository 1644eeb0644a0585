"""Compare four GRPO members with one tuned machine, on a task with an exact reward. It takes about 17 minutes.

    python -m benchmarks.quality.grpo

The members are real nodes in the simulator, with the merge settings that ``gossamer.Swarm`` gives a run. Every
trial is printed to standard error, and the table of docs/RESULTS.md to standard output.
"""

from __future__ import annotations

import logging
import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache

import msgspec
import structlog
import torch

from benchmarks.quality.grpo.sorting import ADAPTERS, Grpo, expected_reward, pretrained
from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.run.worth import descend, with_learning_rate, worth_of
from gossamer.training.spec.defaults import custom_run, default_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.tensor_table import pack_table

MEMBERS, STEPS, ROLLOUTS = 4, 64, 32
STEP_S = 5.0
"""The virtual time of a step with ROLLOUTS rollouts. One machine's time is proportional to its rollouts."""
LENGTHS = (1, 2, 4)
"""The times that one machine gets, as multiples of a member's."""
TUNING_SEEDS, SEEDS = (1, 2, 3), (4, 5, 6, 7, 8)


@dataclass(frozen=True)
class Trial:
    members: int = 1
    steps: int = STEPS
    rollouts: int = ROLLOUTS
    rate_point: int = 6
    merge_every: int = 2

    @property
    def rate(self) -> float:
        return 0.001 * 2 ** (self.rate_point / 2)

    def spec(self, seed: int) -> RunSpec:
        """Return the spec of an own loop. The simulator drives the steps, so it gets a length and a built-in model."""
        model = CustomSpec(tensors=pack_table(ADAPTERS), parameters=sum(entry.size for entry in ADAPTERS))
        spec = custom_run("grpo", model, every_steps=self.merge_every)
        train = msgspec.structs.replace(spec.train, steps=self.steps, batch=self.rollouts)
        spec = msgspec.structs.replace(
            spec, seed=seed, init="shared", model=default_run("grpo").model, train=train
        )
        return with_learning_rate(spec, self.rate)


@dataclass(frozen=True)
class Outcome:
    reward: float
    time_s: float


@cache
def outcome(trial: Trial, seed: int) -> Outcome:
    """Raises RuntimeError unless a swarm ends with one model."""
    spec = trial.spec(seed)
    learners = [Grpo(spec, pretrained(), member) for member in range(trial.members)]
    if trial.members == 1:
        learners[0].run_slice(trial.steps)
        loss, time_s = learners[0].evaluate(), STEP_S * trial.steps * trial.rollouts / ROLLOUTS
    else:
        link = LinkSpec(LINK_BITS_PER_S / 8, LATENCY_S)
        result = train_swarm(spec, learners, link, seed=seed, step_s=STEP_S)
        if not result.together:
            raise RuntimeError(f"{trial} did not end with one model that all members contributed to")
        loss, time_s = result.loss, result.time_s
    print(f"{trial}, seed {seed}: reward {1 - loss:.3f}", file=sys.stderr, flush=True)
    return Outcome(1 - loss, time_s)


def mean_loss(trial: Trial, seeds: Sequence[int] = TUNING_SEEDS) -> float:
    return 1 - statistics.fmean(outcome(trial, seed).reward for seed in seeds)


def with_best_rate(trial: Trial) -> Trial:
    best = descend(lambda point: mean_loss(replace(trial, rate_point=point)), trial.rate_point, range(16))
    return replace(trial, rate_point=best)


def tuned_machine(length: int) -> Trial:
    """Return one machine's best batch and rate, for ``length`` times the rollouts of a member."""

    def with_batch(doublings: int) -> Trial:
        rollouts = int(ROLLOUTS * 2**doublings)
        steps = length * STEPS * ROLLOUTS // rollouts
        return with_best_rate(Trial(steps=steps, rollouts=rollouts, rate_point=6 + doublings))

    return with_batch(descend(lambda doublings: mean_loss(with_batch(doublings)), 1, range(-2, 6)))


def row(name: str, trial: Trial, worths: str = "") -> str:
    rewards = [outcome(trial, seed).reward for seed in SEEDS]
    reward = f"{statistics.fmean(rewards):.3f} ± {statistics.stdev(rewards):.3f}"
    return f"| {name} | {trial.steps} × {trial.rollouts} | {trial.rate:.2g} | {reward} | {worths} |"


def worth_text(trial: Trial, alone: dict[float, float], time_s: float) -> str:
    """Return the worth of the mean reward, and the worths of the lowest and the highest."""
    losses = [1 - outcome(trial, seed).reward for seed in SEEDS]
    mean, low, high = (worth_of(pick(losses), time_s, alone).text() for pick in (statistics.fmean, max, min))
    return f"{mean} ({low} to {high})"


def main() -> None:
    torch.set_num_threads(1)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    machines = {length: tuned_machine(length) for length in LENGTHS}
    alone = {outcome(trial, SEEDS[0]).time_s: mean_loss(trial, SEEDS) for trial in machines.values()}
    program = with_best_rate(Trial())
    parallel = with_best_rate(Trial(rollouts=MEMBERS * ROLLOUTS, rate_point=8))
    tuned = with_best_rate(replace(program, members=MEMBERS))
    swarms = {
        "four members, at that rate": replace(program, members=MEMBERS),
        "four members, tuned": tuned,
        "four members, tuned, `merge_every=1`": with_best_rate(replace(tuned, merge_every=1)),
    }
    rows = [row(f"one tuned machine, {length}× the time", trial) for length, trial in machines.items()]
    rows.append(row("one member alone, tuned rate", program))
    for name, trial in swarms.items():
        time_s = statistics.fmean(outcome(trial, seed).time_s for seed in SEEDS)
        rows.append(row(name, trial, worth_text(trial, alone, time_s)))
    rows.append(row("data-parallel, four machines", parallel, worth_text(parallel, alone, STEPS * STEP_S)))
    print(f"The reward starts at {expected_reward(pretrained()):.3f}.\n")
    print("| Method | Steps × rollouts | Rate | Reward | Worth |\n|---|---|---|---|---|", *rows, sep="\n")


if __name__ == "__main__":
    main()
