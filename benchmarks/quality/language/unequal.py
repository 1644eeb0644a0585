"""Measure what slow cards add to a fast one when they teach an 8B model a language.

    python -m benchmarks.quality.language.unequal [--slow 2 6] [--length X] [--seed N]

The stages are those of ``benchmarks.quality.language.swarms``. The same search chooses the batch and the rate of the
single machine and of each swarm, on another seed.
A merge waits for a slow card's step, so larger steps delay the merges in proportion.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.merge.real_size.cases import teaching_spec
from benchmarks.quality.language.swarms import (
    KEPT,
    TUNING_SEED,
    Alone,
    curve_around,
    replay,
    swarm_of,
    trial_key,
    tuned,
)
from benchmarks.quality.pretraining.rows import stored_cycle
from benchmarks.quality.pretraining.swarms import Member, Swarm
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.sim.experiments import as_markdown
from gossamer.netsim.run.worth import worth_of

SLOWDOWN = 6
"""An RTX 3060 beside an RTX 4090."""
FIRST_BATCH, FIRST_RATE = 8, 2.0


def outcome_of(swarm: Swarm, member: Alone, trials: Trials, seed: int) -> Outcome:
    """Replay ``swarm``, whose members all have the spec of ``member``."""
    spec, cycle = member.spec(seed), stored_cycle(swarm, teaching_spec()).stretched(member.batch)
    run = partial(replay, replace(swarm, alone_s=member.length * swarm.alone_s), cycle, spec)
    description = f"{len(swarm.members) - 1} slow cards, each {member}, seed {seed}"
    return trials.outcome(trial_key(spec, cycle), description, run)


def row_of(slow: int, machine: Alone, trials: Trials, seed: int) -> list[str]:
    swarm = swarm_of([Member(), *[Member(SLOWDOWN)] * slow])
    member = tuned(lambda each: outcome_of(swarm, each, trials, TUNING_SEED).loss, machine)
    outcome = outcome_of(swarm, member, trials, seed)
    worth = worth_of(outcome.loss, outcome.time_s, curve_around(outcome.loss, machine, trials, seed))
    return [
        str(slow),
        *_settings(member),
        f"{outcome.time_s / 3600:.1f}",
        f"{outcome.loss:.3f}",
        worth.text(2),
        f"{swarm.machines:.2f}",
    ]


def _settings(member: Alone) -> list[str]:
    return [str(member.spec(0).step_tokens), f"{member.spec(0).optimizer.learning_rate:g}"]


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--slow", nargs="+", type=int, default=(2,), metavar="N")
    parser.add_argument("--length", type=float, default=0.25, help="a share of the billion tokens")
    parser.add_argument("--seed", type=int, default=11, help="nothing is tuned on 11")
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args(argv)
    set_up_trials()
    trials, seed = Trials(arguments.kept), arguments.seed
    first = Alone(arguments.length, FIRST_BATCH, FIRST_RATE)
    machine = tuned(lambda each: each.loss(trials, TUNING_SEED), first)
    hours = f"{machine.length * swarm_of([]).alone_s / 3600:.1f}"
    rows = [
        ["Slow cards", "Tokens per step", "Rate", "Hours", "Loss", "Worth", "Ideal"],
        ["0", *_settings(machine), hours, f"{machine.loss(trials, seed):.3f}", "1", "1"],
        *(row_of(slow, machine, trials, seed) for slow in arguments.slow),
    ]
    print(as_markdown(rows))


if __name__ == "__main__":
    main()
