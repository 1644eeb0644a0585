"""Limits the CPU time spent on the dashboard's sample text, so that generating it does not slow down training."""

from __future__ import annotations

from typing import NamedTuple

from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, StdlibDataSpec

SHARE = 1 / 300
"""The maximum average fraction of one CPU core to spend on samples."""
PAUSE_S_MIN = 5.0
WORK_S = 0.25
"""Target CPU time per sample. It is exceeded only if the shortest sample takes longer."""
BYTES_MIN, BYTES_MAX = 16, 200


class GeneratedSample(NamedTuple):
    name: str
    """The node's name; empty if there is only one node."""
    text: str
    cpu_s: float
    writers: int = 1
    """The number of nodes that take turns generating."""


def prompt_of(spec: RunSpec) -> str | None:
    """Return the prompt for samples, or None if samples of this run's model would not be informative."""
    if isinstance(spec.model, MlpSpec):
        return None
    if isinstance(spec.model, HuggingFaceSpec) and isinstance(spec.data, JsonlDataSpec):
        return None
    return "def " if isinstance(spec.data, StdlibDataSpec) else ""


class SampleBudget:
    """Chooses the length of the next sample and the pause before it from the CPU time of the last one."""

    def __init__(self) -> None:
        self.bytes = BYTES_MIN

    def pause_s(self, sample: GeneratedSample | None) -> float:
        """Set the next sample's length, and return how long to wait before generating it."""
        if sample is None:
            return PAUSE_S_MIN
        affordable = int(self.bytes * WORK_S / max(sample.cpu_s, 1e-3))
        self.bytes = max(BYTES_MIN, min(BYTES_MAX, affordable))
        return max(PAUSE_S_MIN, sample.cpu_s / SHARE / sample.writers)
