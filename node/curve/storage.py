"""Stores the held-out curve and the weights of the best merge in the run's folder.

``curve.json`` names the best merge by the hash of its weights, which are in ``best/<hash>.safetensors``. New weights
are durable before ``curve.json`` refers to them, and the old ones are deleted last, so a crash at any point leaves
a best merge that matches the curve.
"""

from collections.abc import Awaitable, Callable

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.node.curve.history import CURVE_FILE, BestMerge, Curve
from gossamer.node.state.weight_files import WeightFiles

FOLDER = "best"
_WEIGHTS = WeightFiles(FOLDER)
USE_LAST_MERGE = "use the last merge: --which merged"


async def read_curve(disk: Disk) -> Curve:
    """Return the stored curve, or an empty one if it is missing or damaged."""
    return await CURVE_FILE.load(disk, warning="held-out curve damaged, ignoring it") or Curve()


async def write_curve(disk: Disk, curve: Curve) -> None:
    """Write ``curve`` durably, then delete the weights that it does not refer to. Raises OSError."""
    await CURVE_FILE.write(disk, curve)
    await _WEIGHTS.keep_only(disk, [curve.best.report.weights_hash] if curve.best else [])


async def write_best(
    disk: Disk, best: BestMerge, weights: Tensor, run: Callable[[Callable[[], Data]], Awaitable[Data]]
) -> None:
    """Write the flat ``weights`` of ``best`` in parts, each of which ``run`` produces. Raises OSError."""
    await _WEIGHTS.write(disk, best.report.weights_hash, weights, run, record=best.report.record)


def best_path(best: BestMerge) -> str:
    return _WEIGHTS.path_of(best.report.weights_hash)


def best_of(curve: Curve) -> BestMerge:
    """Return the best merge of ``curve``. Raises GossamerError if there is none."""
    if curve.best is None:
        raise GossamerError(
            "this node has kept no best merge",
            why="it has not measured a merge yet, it holds out no data, its disk was full,"
            ' or its measure setting lacks "curve"',
            fix=USE_LAST_MERGE,
        )
    return curve.best


async def read_best(
    disk: Disk, best: BestMerge, run: Callable[[Callable[[], Tensor]], Awaitable[Tensor]]
) -> Tensor:
    """Return the flat weights of ``best``, which ``run`` decodes and verifies. Raises GossamerError."""
    try:
        return await _WEIGHTS.read(disk, best.report.weights_hash, run)
    except ValueError as error:
        what = f"cannot read the best merge (number {best.point.height})"
        raise GossamerError(what, why=str(error), fix=USE_LAST_MERGE) from error
