"""Teach a model a language on its exact weights and on each quantized format, with the same batches.

    python -m benchmarks.quality.language.formats [--language eo] [--steps N]

The spec is the planner's, without the replay, whose texts would differ. The gain is that of the better of the two
exports, as ``gossamer export`` chooses it. All other weights are fp32, so that only the formats differ.
"""

import argparse
from collections.abc import Sequence
from unittest import mock

import torch
from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.quality.language.replay import MODELS, Trial
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.training.models.formats.table import FORMATS, label_of


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--model", choices=MODELS, default="SmolLM2-135M-Instruct")
    parser.add_argument("--language", default="eo")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args(argv)
    set_up_trials()
    trial = Trial(MODELS[arguments.model], arguments.language, arguments.steps, arguments.seed)
    spec = replace(trial.spec, data=replace(trial.spec.data, replay=UNSET))
    before = trial.untrained.evaluate()
    (exact := trial.trainer(spec)).run_slice(arguments.steps)
    best = exact.evaluate()
    print(
        f"fp32: the held-out loss falls from {before:.4f} to {best:.4f} in {exact.tokens:,} tokens",
        flush=True,
    )
    for name, kind in FORMATS.items():
        with mock.patch.object(kind, "plain_dtype", return_value=torch.float32):
            trainer = trial.trainer(spec, name)
        trainer.run_slice(arguments.steps)
        with trainer.task.model.layer_stream.reader.as_exported(is_rounded=True):  # type: ignore[union-attr]
            rounded = trainer.evaluate()
        original = exact.evaluate(trainer.read())
        print(
            f"{label_of(name)}: {rounded:.4f} on the rounded weights, {original:.4f} on the original ones:"
            f" {(before - min(rounded, original)) / (before - best):.1%} of the gain",
            flush=True,
        )


if __name__ == "__main__":
    main()
