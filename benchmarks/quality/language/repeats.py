"""Measure what a chat model keeps if each text of the replay is used several times.

    python -m benchmarks.quality.language.repeats [--uses 1 4 26 0] [--steps N] [--seed N]

All runs replay one sequence in each step, from texts that are written in advance. 0 stands for no replay.
The questions were not used to choose any default. Margins are two standard errors.
"""

import argparse
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from benchmarks.quality.language.replay import CONTEXT, MODELS, Trial, drift
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.replay.pool import Pool
from gossamer.training.replay.writer import Writer

ROWS = 2
ASKED = [
    *("My bread did not rise. Any idea?", "Tea or coffee before an exam?", "Tips for a first day at work."),
    *("Is a tomato a fruit?", "A birthday wish for my aunt, please.", "Cats purr. Do we know the reason?"),
    *("Recommend a board game.", "My laptop is slow today.", "Sum up the water cycle."),
    *("Convince me to go running.", "Was the Roman Empire large?", "Plan a rainy Sunday for me."),
    *("Greet a new neighbour.", "Are bees in danger?", "Teach me to boil an egg.", "Cheer me up."),
]


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--uses", nargs="+", type=int, default=[1, 4, 26, 0])
    parser.add_argument("--steps", type=int, default=52)
    parser.add_argument("--seed", type=int, default=3)
    arguments = parser.parse_args(argv)
    set_up_trials()
    trial = Trial(MODELS["SmolLM2-135M-Instruct"], "it", arguments.steps, arguments.seed, CONTEXT)
    spec, judge = trial.spec, trial.untrained
    spec = replace(
        spec, train=replace(spec.train, batch=ROWS), data=replace(spec.data, replay=1 / (ROWS + 1))
    )
    before, answers = judge.document_losses().mean, trial.former_answers(ASKED)
    task = judge.task
    assert isinstance(task, LanguageTask)
    with tempfile.TemporaryDirectory() as folder:
        pool = Pool(Path(folder))
        while pool.sequences < arguments.steps:
            list(Writer(task, pool, CONTEXT, b"%d" % spec.seed, time.process_time).passes(float("inf")))
        texts = [task.as_batch(pool.at(number)) for number in range(arguments.steps)]
    for uses in arguments.uses:
        trainer, used = trial.trainer(spec), texts[: arguments.steps // uses] if uses else []
        for step in range(arguments.steps):
            trainer._replayed = lambda step=step, used=used: used and [used[step % len(used)]]  # type: ignore[method-assign, misc]
            trainer.run_slice(1)
        judge.write(trainer.read())
        gain = before - judge.document_losses().mean
        print(
            f"{uses} uses of {len(used)} sequences: a gain of {gain:.3f}; {drift(judge, answers)}", flush=True
        )


if __name__ == "__main__":
    main()
