"""What the model writes now, for who looks at it: a few words now and then, so that training does not notice.

Owns how often and how much: what one text took of a processor decides when the next is due, and how long it is.
"""

from __future__ import annotations

from typing import NamedTuple

from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, StdlibDataSpec

SHARE = 1 / 300
"""Of a processor core, at most, on average."""
PAUSE_S_MIN = 5.0
WORK_S = 0.25
"""What one text may take; more only where a model needs that for the shortest."""
BYTES_MIN, BYTES_MAX = 16, 200


class Written(NamedTuple):
    """A text, by whom, and what it took."""

    name: str
    """Empty where there is only one who writes."""
    text: str
    cpu_s: float
    writers: int = 1
    """Who take turns."""


def prompt_of(spec: RunSpec) -> str | None:
    """What to let the model of ``spec`` go on after; None where what it wrote would show nothing."""
    if isinstance(spec.model, MlpSpec):
        return None
    if isinstance(spec.model, HuggingFaceSpec) and isinstance(spec.data, JsonlDataSpec):
        return None
    return "def " if isinstance(spec.data, StdlibDataSpec) else ""


class Allowance:
    """How many bytes may be written next, and when."""

    def __init__(self) -> None:
        self.bytes = BYTES_MIN

    def pause_s(self, written: Written | None) -> float:
        """How long to wait after this one, or after none; chooses how many bytes are next."""
        if written is None:
            return PAUSE_S_MIN
        affordable = int(self.bytes * WORK_S / max(written.cpu_s, 1e-3))
        self.bytes = max(BYTES_MIN, min(BYTES_MAX, affordable))
        return max(PAUSE_S_MIN, written.cpu_s / SHARE / written.writers)
