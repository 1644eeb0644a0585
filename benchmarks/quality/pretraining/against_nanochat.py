"""Measure how much arithmetic one machine needs to reach the held-out loss of nanochat, with a very small model.

    python -m benchmarks.quality.pretraining.against_nanochat CHECKOUT [--seed 1]

CHECKOUT is a clone of https://github.com/karpathy/nanochat at commit 92d63d4, whose model and optimizer are imported.
Both models have the depth and width of ``--size 1M``, and read the same batches in fp32. Each side's learning rates are
tuned together, by factors of two. The arithmetic is that of the matrix products in the forward and backward passes.
"""

import argparse
import importlib
import math
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace

from benchmarks.quality.pretraining.jobs import with_steps, written_spec
from benchmarks.quality.pretraining.workload import FOLDER, HELD_OUT_BYTES, SYMPY, TINY, VOCABULARY
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.quality.worth.workloads import CPU
from gossamer.netsim.run.worth import descend, with_learning_rate, worth_of
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.sized_model import shape_for, with_size
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import Pretraining
from gossamer.training.spec.run_spec import RunSpec

SIZE = 1_000_000
SHAPE = shape_for(SIZE, VOCABULARY)
CONTEXT, BATCH = 128, 4
NANOCHAT_STEPS = 400
LONGER = (1.6, 2.5)
RATE_GRID = range(-6, 4)
"""As powers of 2 times the default rates."""

# The defaults of nanochat's training script, which cannot be imported. They are not scaled to the batch.
NANOCHAT_RATES = {"matrix_lr": 0.02, "embedding_lr": 0.3, "unembedding_lr": 0.008, "scalar_lr": 0.5}
NANOCHAT_WEIGHT_DECAY = 0.28
NANOCHAT_WARMUP_STEPS, NANOCHAT_DECAY_SHARE, NANOCHAT_FINAL_RATE = 40, 0.65, 0.05
NANOCHAT_MOMENTA = (0.85, 0.97)
"""Muon's momentum rises between these values during the first 400 steps."""


def spec_of(steps: int, seed: int) -> RunSpec:
    model = HuggingFaceSpec(files="0" * 64, files_bytes=1, parameters=SHAPE.parameters)
    rules = Pretraining(parameters=SHAPE.parameters, width=SHAPE.width, for_gpus=True)
    spec = replace(written_spec(), seed=seed, model=model)
    return with_steps(spec, rules, steps, context=CONTEXT, batch=BATCH)


def task_of(spec: RunSpec) -> LanguageTask:
    pretrained = with_size(Pretrained.read(TINY.folder()), SIZE)
    data = DataLocation(SYMPY.file(), cache=FOLDER / "tokens")
    torch.manual_seed(spec.seed)
    return LanguageTask(spec, pretrained, data, part=None, seed=b"%d" % spec.seed, device=CPU)


def our_loss(steps: int, seed: int, rate_factor: float) -> float:
    spec = spec_of(steps, seed)
    spec = with_learning_rate(spec, rate_factor * spec.optimizer.learning_rate)
    trainer = Trainer(spec, task_of(spec), run=b"%d" % seed, peer="")
    trainer.reader = None  # The trainer then takes the task's batches in order.
    while trainer.step < steps:
        trainer.run_slice(1)
    return trainer.evaluate(bytes_max=HELD_OUT_BYTES)


def nanochat_model(seed: int) -> Any:
    gpt = importlib.import_module("nanochat.gpt")
    config = gpt.GPTConfig(
        sequence_len=CONTEXT,
        vocab_size=VOCABULARY,
        n_layer=SHAPE.layers,
        n_embd=SHAPE.width,
        n_head=SHAPE.heads,
        n_kv_head=SHAPE.heads,
    )
    torch.manual_seed(seed)
    model = gpt.GPT(config)
    model.init_weights()
    return model


def apply_nanochat_schedule(optimizer: torch.optim.Optimizer, step: int) -> None:
    progress = step / NANOCHAT_STEPS
    warmup = min(1.0, (step + 1) / NANOCHAT_WARMUP_STEPS)
    decay = float(np.interp(progress, (1 - NANOCHAT_DECAY_SHARE, 1), (1, NANOCHAT_FINAL_RATE)))
    for group in optimizer.param_groups:
        group["lr"] = warmup * decay * group["initial_lr"]
        if group["kind"] == "muon":
            group["momentum"] = float(np.interp(progress, (0, 1), NANOCHAT_MOMENTA))
            group["weight_decay"] = NANOCHAT_WEIGHT_DECAY * math.cos(progress * math.pi / 2) ** 2


def nanochat_loss(seed: int, rate_factor: float) -> float:
    task, model = task_of(spec_of(NANOCHAT_STEPS, seed)), nanochat_model(seed)
    optimizer = model.setup_optimizer(**{name: rate_factor * rate for name, rate in NANOCHAT_RATES.items()})

    def losses(inputs: Any, targets: torch.Tensor) -> torch.Tensor:
        logits, is_target = model(inputs.tokens), targets != IGNORE_INDEX
        return torch.nn.functional.cross_entropy(logits[is_target], targets[is_target], reduction="none")

    for step in range(NANOCHAT_STEPS):
        apply_nanochat_schedule(optimizer, step)
        losses(*task.batch(step)).mean().backward()
        optimizer.step()
        model.zero_grad()
    with torch.no_grad():
        return torch.cat([losses(*batch) for batch in task.held_out(HELD_OUT_BYTES)]).mean().item()


def steps_for_equal_arithmetic() -> float:
    """Return the number of our steps that take as much arithmetic as nanochat's run."""
    attention = 12 * SHAPE.layers * SHAPE.width * CONTEXT
    return NANOCHAT_STEPS * nanochat_model(0).estimate_flops() / (6 * SHAPE.parameters + attention)


def tuned(name: str, loss_with: Callable[[float], float]) -> tuple[float, float]:
    """Return the best multiple of the default rates, and its loss."""

    @cache
    def loss_at(exponent: int) -> float:
        loss = loss_with(2.0**exponent)
        print(f"{name}, {2.0**exponent:g} times the default rates: {loss:.3f}", flush=True)
        return loss

    best = descend(loss_at, -1, RATE_GRID)
    return 2.0**best, loss_at(best)


def compare(seed: int) -> None:
    steps = steps_for_equal_arithmetic()
    print(f"{SHAPE.layers} layers of width {SHAPE.width}; {steps:.0f} of our steps equal {NANOCHAT_STEPS}")
    _, target = tuned("nanochat", partial(nanochat_loss, seed))
    rate_factor, loss = tuned("Gossamer", partial(our_loss, round(steps), seed))
    losses = {1.0: loss}
    for length in LONGER:
        if min(losses.values()) <= target:
            break
        losses[length] = our_loss(round(length * steps), seed, rate_factor)
        print(f"Gossamer, with {length} times the arithmetic: {losses[length]:.3f}", flush=True)
    print(f"Gossamer needs {worth_of(target, 1.0, losses).text(2)} times nanochat's arithmetic")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("checkout", type=Path, metavar="CHECKOUT")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if not (arguments.checkout / "nanochat" / "gpt.py").exists():
        parser.error(f"{arguments.checkout} is not a checkout of nanochat")
    sys.path.append(str(arguments.checkout))
    set_up_trials()
    torch.compiler.set_stance("force_eager")
    compare(arguments.seed)


if __name__ == "__main__":
    main()
