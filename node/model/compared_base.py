"""Chooses how a stopped run's base is loaded when its two models are compared."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import structlog

from gossamer.common.errors import GossamerError
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.trained_precision import rounding_of_base
from gossamer.training.inner.document_losses import HeldOutScorer
from gossamer.training.models.formats.table import BaseDtype, dtype_of

type LoadRounded = Callable[[BaseDtype], Awaitable[HeldOutScorer]]
"""Loads the run with its own data, on which an export would choose its base."""

log = structlog.get_logger()


class ComparedBase(NamedTuple):
    dtype: BaseDtype | None
    is_rounded: bool
    """True if it is rounded as in training, so that ``has_original_base`` applies."""
    judge: HeldOutScorer | None = None
    """It holds the loaded model."""


async def compared_base(
    home: Home, run: PastRun, config: NodeConfig, load_rounded: LoadRounded | None
) -> ComparedBase:
    """If the user has chosen another precision than that of training, both models get it."""
    rounding, chosen = rounding_of_base(home.run_folder(run.id)), dtype_of(config.base_precision)
    if not rounding or chosen not in (None, rounding):
        return ComparedBase(chosen, is_rounded=False)
    try:
        judge = await load_rounded(rounding) if load_rounded and not run.spec.privacy else None
    except GossamerError as error:
        log.info("the adapters get the rounded base, as their export would", reason=error.what)
        judge = None
    return ComparedBase(rounding, is_rounded=True, judge=judge)
