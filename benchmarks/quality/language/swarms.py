"""Measure how many machines a swarm is worth when it teaches an 8B model a language.

    python -m benchmarks.quality.language.swarms [--members 4 16] [--seed N] [--set KEY=VALUE ...]

Production nodes merge at the size and the pace of the plan for a billion tokens. A replay then trains pythia-14m at
the measured times, with as many steps and rotations as the real job, and about as many tokens per trained value.
Results are stored by their specs, so an interrupted run resumes. After changing the code, pass a new file to --kept.
"""

import argparse
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from msgspec.structs import replace

from benchmarks.memory.models import MODELS, workload_for
from benchmarks.merge.real_size.cases import teaching_spec
from benchmarks.quality.language.job import Job
from benchmarks.quality.pretraining.replay import Replay
from benchmarks.quality.pretraining.rows import stored_cycle
from benchmarks.quality.pretraining.swarms import Member, Swarm
from benchmarks.quality.pretraining.team import Turns
from benchmarks.quality.pretraining.timing import Cycle
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.sim.experiments import as_markdown
from gossamer.netsim.run.worth import descend, with_learning_rate, worth_of
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS
from gossamer.training.spec.recommended import ADAPTERS_RATE
from gossamer.training.spec.run_spec import RunSpec

KEPT = Path("benchmarks/results/language-swarms.jsonl")
REAL_MODEL = MODELS["Qwen3-8B"]
REAL_TOKENS_PER_S = 4960
"""The estimate for an RTX 4090, with the time of the replay."""
ALONE_S = USUAL_TOKENS / REAL_TOKENS_PER_S

STEP_TOKENS = 16
RANK = 4
"""The same share of pythia-14m's width as rank 128 is of an 8B model's."""
TUNING_SEED = 1
LENGTHS = (0.35, 0.6, 1.0, 1.5, 2.25)
"""Of the single machine's runs, as multiples of the default."""


class TeachingSwarm(Swarm):
    def real_spec(self) -> RunSpec:
        return teaching_spec()


def swarm_of(members: Sequence[Member]) -> Swarm:
    millions = round(workload_for(REAL_MODEL, teaching_spec()).trained / 1e6)
    return TeachingSwarm(tuple(members), millions=millions, alone_s=ALONE_S)


def small_job() -> Job:
    return Job("EleutherAI/pythia-14m", "de", teaching_spec().train.steps * STEP_TOKENS, context=STEP_TOKENS)


def small_spec(seed: int) -> RunSpec:
    """Return the real job's spec, with the small model and steps of one sequence."""
    real, small = teaching_spec(), small_job().adapters(RANK)
    return replace(
        real,
        seed=seed,
        model=small.model,
        data=replace(small.data, shared=real.shared_data),
        train=replace(small.train, steps=real.train.steps, batch=1),
    )


@dataclass(frozen=True, slots=True)
class Alone:
    """One machine, with multiples of the small spec's length and batch, and of the usual rate of adapters."""

    length: float
    batch: int
    rate: float

    def spec(self, seed: int) -> RunSpec:
        spec = small_spec(seed)
        changes = [
            f"train.steps={round(self.length * spec.train.steps / self.batch)}",
            f"train.batch={self.batch}",
            f"optimizer.warmup_steps={max(10, spec.optimizer.warmup_steps // self.batch)}",
        ]
        return with_learning_rate(with_overrides(spec, changes), self.rate * ADAPTERS_RATE)

    def loss(self, trials: Trials, seed: int) -> float:
        spec = self.spec(seed)

        def run() -> Outcome:
            trainer = small_job().trainer(spec)
            trainer.run_slice(spec.train.steps)
            return Outcome(loss=trainer.evaluate())

        return trials.outcome(
            trial_key(spec.model, spec.optimizer, spec.train, seed), f"{self}, seed {seed}", run
        ).loss


def tuned(loss_of: Callable[[Alone], float], first: Alone) -> Alone:
    """Double and halve the batch, and then the rate, until that no longer helps."""
    length, batch_power, rate_power = first.length, first.batch.bit_length() - 1, round(math.log2(first.rate))
    batch = 2 ** descend(lambda power: loss_of(Alone(length, 2**power, first.rate)), batch_power, range(8))
    rate = 2.0 ** descend(lambda power: loss_of(Alone(length, batch, 2.0**power)), rate_power, range(-4, 5))
    return Alone(length, batch, rate)


def tuned_machine(trials: Trials) -> Alone:
    return tuned(lambda each: each.loss(trials, TUNING_SEED), Alone(1.0, 16, 1.0))


def curve_around(loss: float, machine: Alone, trials: Trials, seed: int) -> dict[float, float]:
    """Return the loss of ``machine`` by its time, from its own length to the other side of ``loss``."""
    own_loss = machine.loss(trials, seed)
    curve, is_ahead = {machine.length * ALONE_S: own_loss}, own_loss < loss
    others = [machine.length * each for each in LENGTHS if each != 1 and (each < 1) == is_ahead]
    for length in sorted(others, reverse=is_ahead):
        curve[length * ALONE_S] = Alone(length, machine.batch, machine.rate).loss(trials, seed)
        if (curve[length * ALONE_S] < loss) != is_ahead:
            break
    return curve


def replay(swarm: Swarm, cycle: Cycle, spec: RunSpec) -> Outcome:
    return Replay(swarm, cycle, spec, Turns(small_job().trainer(spec), len(swarm.members))).run()


def swarm_outcome(members: int, spec: RunSpec, file: Path, description: str) -> tuple[Cycle, Outcome]:
    swarm = swarm_of([Member()] * members)
    cycle = stored_cycle(swarm, teaching_spec())
    return cycle, Trials(file).outcome(
        trial_key(spec, cycle), description, lambda: replay(swarm, cycle, spec)
    )


def trial_key(*conditions: object) -> str:
    """Keys that a spec does not set are left out, so that a new one keeps the stored results valid."""
    return blake3(re.sub(r", \w+=UNSET", "", repr(conditions)).encode()).hexdigest()


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--members", nargs="+", type=int, default=(4, 16), metavar="N")
    parser.add_argument("--seed", type=int, default=11, help="no default was chosen on 11")
    parser.add_argument(
        "--set", nargs="+", default=[], metavar="KEY=VALUE", help="the swarm's keys to change"
    )
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args(argv)
    set_up_trials()
    spec, trials = with_overrides(small_spec(arguments.seed), arguments.set), Trials(arguments.kept)
    rows = [["Members", "Hours", "Loss", "Worth", "Steps per rotation", "Rotations", "GB sent", "Rejected"]]
    alone: dict[float, float] = {}
    for members in arguments.members:
        description = ", ".join([f"{members} members", *arguments.set, f"seed {spec.seed}"])
        cycle, outcome = swarm_outcome(members, spec, arguments.kept, description)
        alone |= curve_around(outcome.loss, tuned_machine(trials), trials, spec.seed)
        rotation_s = spec.model_shards * cycle.interval_s
        rows.append(
            [
                str(members),
                f"{outcome.time_s / 3600:.1f}",
                f"{outcome.loss:.3f}",
                worth_of(outcome.loss, outcome.time_s, alone).text(1),
                f"{rotation_s * cycle.busy_share * spec.train.steps / ALONE_S:.1f}",
                f"{outcome.merges // spec.model_shards:,}",
                f"{outcome.bytes_per_member / 1e9:.0f}",
                f"{outcome.rejected_share:.2%}",
            ]
        )
    rows += [
        ["1", f"{time_s / 3600:.1f}", f"{loss:.3f}", *[""] * 5] for time_s, loss in sorted(alone.items())
    ]
    print(f"{as_markdown(rows)}\n\n{tuned_machine(trials)}")


if __name__ == "__main__":
    main()
