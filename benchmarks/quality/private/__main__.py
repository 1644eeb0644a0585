"""Compare private swarms with training alone, with Opacus on one machine, and with swarms without noise.

    python -m benchmarks.quality.private [--seed N] [--kept FILE]

Each member has 1,000 descriptions of Debian packages, and trains adapters of pythia-14m with the production trainer.
With different topics, the records are sorted by their Debian section before they are divided. The rates were chosen
with seed 1. Results are stored, so an interrupted run resumes.
"""

import argparse
import statistics
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.quality.private.job import divided, private_spec, trainer_of
from benchmarks.quality.private.trials import KEPT, ORDINARY, SEED, Outcome, Trial
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.sim.experiments import as_markdown
from benchmarks.stored_results import ResultStore

TRIALS = {"ε = 3": Trial(epsilon=3.0), "ε = 8": Trial(epsilon=8.0), "no noise": ORDINARY}
ALONE = (2, 8, 13)
"""With different topics, "one member" is the mean of these three of the sixteen, each trained alone."""


def cell(trial: Trial, members: int, *, by_topic: bool) -> list[Trial]:
    if members == 1 and by_topic:
        return [replace(trial, members=16, by_topic=True, alone=member) for member in ALONE]
    return [replace(trial, members=members, by_topic=by_topic)]


def table(store: ResultStore[Outcome], seed: int) -> str:
    def row(name: str, cells: Sequence[Sequence[Trial]]) -> list[str]:
        outcomes = [[trial.outcome(store, seed) for trial in trials] for trials in cells]
        means = [f"{statistics.mean(each.loss for each in group):.3f}" if group else "" for group in outcomes]
        rejected = max(each.rejected_share for group in outcomes for each in group)
        return [name, *means, f"{outcomes[1][0].step_s:.2f} s", f"{rejected:.1%}"]

    rows = [
        row(f"{members} alike", [cell(trial, members, by_topic=False) for trial in TRIALS.values()])
        for members in (1, 4)
    ]
    pooled = [
        [replace(each, members=4, pools_with_opacus=True)] * bool(each.epsilon) for each in TRIALS.values()
    ]
    rows.append(row("Opacus, with the records of 4", pooled))
    for members, by_topic in ((16, False), (1, True), (4, True), (16, True)):
        name = f"{members} {'by topic' if by_topic else 'alike'}"
        rows.append(row(name, [cell(trial, members, by_topic=by_topic) for trial in TRIALS.values()]))
    return as_markdown([["Members", *TRIALS, "Step at ε = 8", "Left out"], *rows])


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args(argv)
    set_up_trials()
    (texts,), held_out = divided(arguments.seed, 1, by_topic=False)
    untrained = trainer_of(private_spec(8.0, 1), texts, held_out, seed=arguments.seed)
    print(f"held-out loss before training: {untrained.evaluate():.3f}")
    print(table(ResultStore(arguments.kept, Outcome), arguments.seed))


if __name__ == "__main__":
    main()
