"""Reads the weights that a command asks for, or else those that are the run's model."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import structlog

from gossamer.common.errors import GossamerError
from gossamer.node.curve.history import BestMerge
from gossamer.node.model.weights import ModelKind, WeightsKind

log = structlog.get_logger()


async def choose_merge[T](
    which: WeightsKind | None, best: BestMerge | None, read: Callable[[WeightsKind], Awaitable[T]]
) -> tuple[WeightsKind, T]:
    """Read ``which``. By default, read the result of ``chosen_best`` if there is one and it is intact."""
    if which is not None:
        return which, await read(which)
    if best is not None:
        try:
            return "best", await read("best")
        except GossamerError as error:
            log.warning(f"{error.what}, so the last merge is used", reason=error.why)
    return "anchor", await read("anchor")


async def choose_weights[K: ModelKind, T](
    which: K | None, best: BestMerge | None, read: Callable[[K | WeightsKind], Awaitable[T]]
) -> tuple[K | WeightsKind, T]:
    """Like ``choose_merge``, but by default read the live weights if no merge is available."""
    if which is not None:
        return which, await read(which)
    with suppress(GossamerError):
        return await choose_merge(None, best, read)
    return "live", await read("live")
