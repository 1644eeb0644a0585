"""Chooses the base into which adapters that were trained on a quantized one are merged.

In a long run, they learn to offset the rounding. After a short one, the original weights tend to be better.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import structlog

from gossamer.common.errors import GossamerError
from gossamer.training.inner.document_losses import BaseLosses
from gossamer.training.models.formats.table import BaseDtype, label_of
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class RoundedBase:
    dtype: BaseDtype
    losses: BaseLosses | None = None
    obstacle: str = ""
    """Why there are no ``losses``."""

    @property
    def is_used(self) -> bool:
        """Without a comparison, the export is the model that was trained."""
        return self.losses is None or not self.losses.original < self.losses.rounded

    @property
    def text(self) -> str:
        base = "the rounded weights" if self.is_used else "the original weights"
        merged = (
            f"the adapters were trained on a base model in {label_of(self.dtype)}, and are merged into {base}"
        )
        if self.losses is None:
            return f"{merged}; the original ones were not tried"
        return (
            f"{merged}: the loss on {self.losses.targets:,} held-out tokens is {self.losses.rounded:.4f} with the"
            f" rounded ones, and {self.losses.original:.4f} with the original ones"
        )


async def choose_base(
    spec: RunSpec, dtype: BaseDtype, measure: Callable[[], Awaitable[BaseLosses]]
) -> RoundedBase:
    if spec.privacy:
        return RoundedBase(dtype, obstacle="a private run measures no loss")
    log.info(f"comparing the base model in {label_of(dtype)} with the original", activity=True)
    try:
        return RoundedBase(dtype, await measure())
    except GossamerError as error:
        return RoundedBase(dtype, obstacle=error.what)
