"""How a model is held and run on one device. ``training.inner.planner`` makes the plan.

A plan sets the dtype of a frozen base model, which of its layers are streamed, autocast, activation checkpointing and
the micro-batch size. None of these changes the result, apart from rounding and 4-bit quantization.
"""

from dataclasses import dataclass
from typing import Literal

from gossamer.common.errors import GossamerError
from gossamer.training.inner.precision import HalfDtype
from gossamer.training.models.tuning.tuned_model import BaseDtype

type StreamSource = Literal["ram", "disk"]

FOUR_BIT_REMEDY = "set base_precision = 4bit in config.toml"
BF16_REMEDY = "set base_precision = bf16 in config.toml"


class FitError(GossamerError):
    """The model cannot be trained on this machine with the given settings."""


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    base_dtype: BaseDtype
    autocast: HalfDtype | None
    rows: int
    """Sequences per micro-batch."""
    checkpoint_activations: bool = False
    has_frozen_base: bool = False
    forward_only: bool = False
    """True if no gradient is computed, which only one-byte mode allows."""
    stream_from: StreamSource | None = None
    """Where the frozen decoder layers are kept if they are streamed through the device. None keeps all on it."""
    resident_layers: int = 0
    """With streaming, the number of decoder layers that stay on the device."""
    pass_rows: int = 0
    """With streaming, the sequences that share one pass over the weights, in micro-batches of ``rows``. A pass may
    span the accumulated batches of a step. 0 means all sequences of the step.
    """
    summary: str = ""
    stored_layers: int = 0
    """With activation checkpointing, the number of last layers that are exempt from it, because memory allows that."""
    fast_paths: bool = True
    """Whether to use ``training.inner.fast_paths``."""

    def checkpointed_layers(self, layers: int) -> int:
        """Return how many of the model's ``layers`` recompute their activations."""
        return layers - self.stored_layers if self.checkpoint_activations else 0


def out_of_memory_remedy(device: str, plan: MemoryPlan | None) -> str:
    """Return what to change if training runs out of memory although ``plan`` was expected to fit.

    By then the trainer has tried smaller micro-batches, activation checkpointing and streaming.
    """
    return f"{smaller_weights_remedy(device, plan)}; then resume from the last checkpoint: gossamer run"


def smaller_weights_remedy(device: str, plan: MemoryPlan | None) -> str:
    """Return how to make the model's weights take less memory than they do under ``plan``."""
    if plan is not None and plan.has_frozen_base:
        if plan.base_dtype == "fp32" and device != "cpu":
            return BF16_REMEDY
        if plan.base_dtype != "nf4" and device == "cuda":
            return FOUR_BIT_REMEDY
    return "use a machine with more memory"
