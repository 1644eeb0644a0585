"""The weights that commands can ask for, and what is known about their training."""

from dataclasses import dataclass, field
from typing import Literal

from torch import Tensor

from gossamer.node.curve.history import Curve
from gossamer.node.model.rounded_base import RoundedBase
from gossamer.node.status import MergeReport, RunResult

WeightsKind = Literal["live", "anchor", "best"]
"""The live weights, or the global weights of the last merge or of the merge with the lowest held-out loss."""
ModelKind = Literal[WeightsKind, "base"]
"""``base`` is the model with which the run began or, if it continues others, with which the first did."""


@dataclass(frozen=True, slots=True, eq=False)
class Weights:
    """A copy of a model's fp32 tensors by name, and a hash with which users can compare nodes."""

    tensors: dict[str, Tensor]
    hash: bytes


@dataclass(frozen=True, slots=True)
class Provenance:
    """What an export reports about how its weights were trained."""

    tokens: int
    loss_at_start: float | None = None
    merge: MergeReport | None = None
    behind: dict[str, int] | None = None
    """Set if the weights lack much of this node's training (``node.model.unmerged``)."""
    curve: Curve = field(default_factory=Curve)
    loss: float | None = None
    """In one-byte mode, the held-out loss of these weights if it was measured."""
    state: bytes | None = None
    """In one-byte mode, their state hash."""
    result: RunResult | None = None
    """What the model card says about these weights."""
    rounded_base: RoundedBase | None = None
    """Set if adapters that this node has trained on a base model in 4 bits are to be merged."""
