"""Takes the tiny Llama's steps in C (``tiny_step.c``), where PyTorch's overhead per operation would be most of a step.

The data, the schedule and the evaluation are those of a production trainer, and a test compares the steps with its own.
"""

import ctypes
import os
import subprocess
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor

from benchmarks.quality.pretraining import workload
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.optimizers import EPSILON, rate_in_run
from gossamer.training.inner.trainer import Trainer
from gossamer.training.layout import ParameterLayout
from gossamer.training.outer.swarm_scaling import scaled_momentum, scaled_rate
from gossamer.training.spec.sections import MuonSpec
from gossamer.training.spec.step_plan import StepPlan

SOURCE = Path(__file__).with_name("tiny_step.c")
LAYER_TENSORS = (
    "input_layernorm",
    *(f"self_attn.{name}_proj" for name in "qkvo"),
    "post_attention_layernorm",
    *(f"mlp.{name}_proj" for name in ("gate", "up", "down")),
)
"""In the order of the kernel's ``Layout``."""


class TinyTeam:
    def __init__(self, trainer: Trainer, members: int) -> None:
        model: Any = trainer.task.model
        self._trainer = trainer
        config = model.config
        self._model_constants = config.rms_norm_eps, config.rope_parameters["rope_theta"]
        self.layout = trainer.layout
        self.steps = [0] * members
        self._starts = _starts(self.layout, config.num_hidden_layers)
        self._states = torch.zeros(members, 3, self.layout.total)
        self._states[:, 0] = trainer.read()
        self._take_step = _compiled(
            T=trainer.spec.model.context,
            D=config.hidden_size,
            F=config.intermediate_size,
            V=config.vocab_size,
            L=config.num_hidden_layers,
            E=config.head_dim,
            TOTAL=self.layout.total,
        )

    def read(self, member: int, at: slice) -> Tensor:
        return self._states[member, 0, at]

    def add(self, member: int, change: Tensor, at: slice) -> None:
        self.read(member, at).add_(change)

    def restart(self, member: int) -> None:
        self._states[member, 1:] = 0
        self.steps[member] = 0

    def evaluate(self, weights: Tensor) -> float:
        return self._trainer.evaluate(weights)

    def step(self, gains: Mapping[int, float], scheduled_step: int) -> None:
        sequences = StepPlan.of(self._trainer.spec.train).sequences
        batch = self._next_batch(len(gains) * sequences) if gains else []
        for index, (member, gain) in enumerate(gains.items()):
            rows = (each[index * sequences].data_ptr() for each in batch)
            settings = self._settings(self.steps[member], gain, scheduled_step)
            self._take_step(self._states[member].data_ptr(), self._starts, settings, sequences, *rows)
            self.steps[member] += 1

    def _next_batch(self, sequences: int) -> list[Tensor]:
        """Return the tokens, their positions in their documents, and the targets."""
        assert self._trainer.reader is not None
        inputs, targets = self._trainer.task.batch_of(self._trainer.reader.take(sequences))
        tokens, positions, scored = inputs[:3]
        if scored is not None:  # A batch with much padding lists only the targets that count.
            targets = torch.full_like(tokens, IGNORE_INDEX).put_(scored, targets.long())
        return [each.long().contiguous() for each in (tokens, positions, targets)]

    def _settings(self, step: int, gain: float, scheduled_step: int) -> ctypes.Array[ctypes.c_float]:
        """Return the kernel's ``Settings``."""
        muon, steps = self._trainer.spec.optimizer, self._trainer.spec.train.steps
        assert isinstance(muon, MuonSpec)
        rate = scaled_rate(rate_in_run(muon, steps, step, (scheduled_step, scheduled_step)), gain)
        beta1 = scaled_momentum(muon.beta1, gain)
        values = (
            rate,
            rate * muon.adamw_learning_rate / muon.learning_rate,
            muon.weight_decay,
            scaled_momentum(muon.momentum, gain),
            beta1,
            muon.beta2,
            1 - beta1 ** (step + 1),
            1 - muon.beta2 ** (step + 1),
            muon.clip_norm,
            EPSILON,
            *self._model_constants,
        )
        return (ctypes.c_float * len(values))(*values)


def _starts(layout: ParameterLayout, layers: int) -> ctypes.Array[ctypes.c_int32]:
    names = [
        "embed_tokens",
        "norm",
        *(f"layers.{at}.{name}" for at in range(layers) for name in LAYER_TENSORS),
    ]
    starts = {span.name: span.start for span in layout.spans}
    prefix = next(name for name in starts if "embed_tokens" in name).partition("embed_tokens")[0]
    return (ctypes.c_int32 * len(names))(*(starts[f"{prefix}{name}.weight"] for name in names))


@cache
def _compiled(**sizes: int) -> Any:
    digest = blake3(SOURCE.read_bytes() + repr(sizes).encode()).hexdigest(8)
    library = workload.FOLDER / f"tiny-step-{digest}.so"
    if not library.exists():
        _compile(library, [f"-D{name}={size}" for name, size in sizes.items()])
    function = ctypes.CDLL(str(library)).take_step
    function.argtypes = [*[ctypes.c_void_p] * 3, ctypes.c_int, *[ctypes.c_void_p] * 3]
    function.restype = None
    return function


def _compile(library: Path, definitions: list[str]) -> None:
    """Linking with -ffast-math would change the whole process's handling of denormals, so that is a separate step."""
    unlinked = library.with_suffix(f".{os.getpid()}.o")
    linked = unlinked.with_suffix(".so")
    flags = ["-O3", "-march=native", "-ffast-math", "-fPIC", *definitions]
    try:
        subprocess.run(["cc", *flags, "-c", SOURCE, "-o", unlinked], check=True)
        subprocess.run(["cc", "-shared", unlinked, "-o", linked, "-lm"], check=True)
    except FileNotFoundError:
        sys.exit("this benchmark needs a C compiler, as cc")
    unlinked.unlink()
    linked.replace(library)
