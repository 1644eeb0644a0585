"""The hash that identifies a model's flat weights in reports, exports and file names.

It is BLAKE3 of the weights. With ``outer.shards``, it is BLAKE3 of the hashes of equal blocks instead, so that a merge
need not hash the shards that it has left unchanged.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise

from blake3 import blake3
from torch import Tensor

from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.run_spec import RunSpec

BLOCKS = 256
"""A block on the border of two shards is hashed with both. Even with 16 shards, that adds at most 6%."""


def model_hash(spec: RunSpec, weights: Tensor) -> bytes:
    return ModelHasher(spec).digest([weights], [None])


def has_hash(weights: Tensor, digest: str) -> bool:
    """Return whether ``digest``, in hex, is the hash of ``weights`` in a run of either kind."""
    return weights_hash(weights).hex() == digest or _BlockHashes().digest([weights], [None]).hex() == digest


class ModelHasher:
    """Hashes successive states of one model. Call it from one thread at a time."""

    def __init__(self, spec: RunSpec) -> None:
        self._blocks = _BlockHashes() if spec.model_shards > 1 else None

    def digest(self, parts: Sequence[Tensor], versions: Sequence[object]) -> bytes:
        """Hash the concatenated ``parts``. A part with the same version as in the last call must be unchanged."""
        return weights_hash(*parts) if self._blocks is None else self._blocks.digest(parts, versions)


class _BlockHashes:
    def __init__(self) -> None:
        self._hashes = [b""] * BLOCKS
        self._versions: list[Sequence[object] | None] = [None] * BLOCKS

    def digest(self, parts: Sequence[Tensor], versions: Sequence[object]) -> bytes:
        bounds = [0, *accumulate(map(len, parts))]
        ends = [bounds[-1] * block // BLOCKS for block in range(BLOCKS + 1)]
        for block, (start, stop) in enumerate(pairwise(ends)):
            overlapped = range(bisect_right(bounds, start) - 1, bisect_left(bounds, stop))
            version = [versions[at] for at in overlapped]
            if start < stop and version != self._versions[block]:
                pieces = (parts[at][max(0, start - bounds[at]) : stop - bounds[at]] for at in overlapped)
                self._hashes[block] = weights_hash(*pieces)
                self._versions[block] = version
        return blake3(b"".join(self._hashes)).digest()
