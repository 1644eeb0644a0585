"""How a model is held and run on one device. ``training.inner.planner`` makes the plan.

A plan sets the dtype of a frozen base model, which of its layers are streamed, autocast, activation checkpointing and
the micro-batch size. None of these changes the result, apart from rounding and quantization.
"""

from dataclasses import dataclass
from typing import Literal

from gossamer.common.errors import GossamerError
from gossamer.training.inner.precision import HalfDtype
from gossamer.training.models.formats.table import FORMATS, SMALLEST, BaseDtype, setting_of

type StreamSource = Literal["ram", "disk"]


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
    state_on_host: bool = False
    """True if the optimizer's state waits in host memory between updates."""
    device: str = "cuda"
    """The type of the device."""
    records: bool = False
    """True if micro-batches should run as CUDA graphs, which keep their memory between passes."""
    update_bytes: int = 0
    """With graphs, the memory that the optimizer's update needs beside theirs."""
    keeps_graphs: bool = False
    """True if an evaluation fits beside the graphs. Otherwise they are freed for it, and recorded again."""

    @property
    def is_quantized(self) -> bool:
        return self.base_dtype in FORMATS

    @property
    def form(self) -> BaseDtype:
        """The coarsest format in which the model is held or computed."""
        return (self.autocast or "fp32") if self.base_dtype == "fp32" else self.base_dtype

    def checkpointed_layers(self, layers: int) -> int:
        """Return how many of the model's ``layers`` recompute their activations."""
        return layers - self.stored_layers if self.checkpoint_activations else 0


def precision_remedy(dtype: BaseDtype) -> str:
    return f"set base_precision = {setting_of(dtype)} in config.toml"


def out_of_memory_remedy(device: str, plan: MemoryPlan | None) -> str:
    """Return what to change if training runs out of memory although ``plan`` was expected to fit.

    By then the trainer has tried smaller micro-batches, activation checkpointing and streaming.
    """
    return f"{smaller_weights_remedy(device, plan)}; then resume from the last checkpoint: gossamer run"


def smaller_weights_remedy(device: str, plan: MemoryPlan | None) -> str:
    """Return how to make the model's weights take less memory than they do under ``plan``."""
    if plan is not None and plan.has_frozen_base:
        if plan.base_dtype == "fp32" and device != "cpu":
            return precision_remedy("bf16")
        if plan.base_dtype != SMALLEST and device == "cuda":
            return precision_remedy(SMALLEST)
    return "use a machine with more memory"
