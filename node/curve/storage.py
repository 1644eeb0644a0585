"""Stores the held-out curve and the weights of the best merge in the run's folder.

``curve.json`` names the best merge by the hash of its weights, which are in ``best/<hash>.safetensors``. New weights
are durable before ``curve.json`` refers to them, and the old ones are deleted last, so a crash at any point leaves
a best merge that matches the curve.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.curve.history import BestMerge, Curve
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.serialization import read_safetensors, safetensors_parts

PATH = "curve.json"
_FILE = StoredFile(PATH, Curve, HASHED_JSON)
FOLDER = "best"
USE_LAST_MERGE = "use the last merge: --which anchor"


async def read_curve(disk: Disk) -> Curve:
    """Return the stored curve, or an empty one if it is missing or damaged."""
    return await _FILE.load(disk, warning="held-out curve damaged, ignoring it") or Curve()


async def write_curve(disk: Disk, curve: Curve) -> None:
    """Write ``curve`` durably, then delete the weights that it does not refer to. Raises OSError."""
    await _FILE.write(disk, curve)
    kept = None if curve.best is None else f"{FOLDER}/{_name_of(curve.best)}"
    if unused := [path for path, _ in await disk.list(FOLDER) if path != kept]:
        await disk.delete(*unused)


async def write_best(
    disk: Disk, best: BestMerge, weights: Tensor, run: Callable[[Callable[[], Data]], Awaitable[Data]]
) -> None:
    """Write the flat ``weights`` of ``best`` in parts, each of which ``run`` produces. Raises OSError."""
    parts = safetensors_parts({"weights": weights}, {"record": best.report.record})
    await disk.write_parts(FOLDER, lambda: run(lambda: next(parts, b"")), lambda: _name_of(best))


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
    path = f"{FOLDER}/{_name_of(best)}"
    try:
        data = await disk.view(path)
        return await run(lambda: _decode_weights(data, best))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise GossamerError(
            f"cannot read the best merge (number {best.point.height})",
            why=f"{path} in the run's folder: {reason}",
            fix=USE_LAST_MERGE,
        ) from error


def _decode_weights(data: Data, best: BestMerge) -> Tensor:
    weights = read_safetensors(data)[0].get("weights")
    if weights is None or weights_hash(weights).hex() != best.report.weights_hash:
        raise ValueError("the weights do not match their hash")
    return weights


def _name_of(best: BestMerge) -> str:
    return f"{best.report.weights_hash}.safetensors"
