"""The codecs of closing merges, after which no later merge could carry a compression error.

A blob does not name its codec. Its size does, because each closing codec is used only where it is larger than the last.
"""

from collections.abc import Iterable

from gossamer.common.buffers import Data
from gossamer.training.codecs.codec import BlockCodec
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.streaming import EncodedValues


def codecs_by_precision(usual: BlockCodec, count: int) -> list[BlockCodec]:
    """Return the run's ``usual`` codec for ``count`` values, then one with at least 8 bits, then an exact one."""
    codecs = [usual]
    for finer in (UPDATE_CODECS["int8"], UPDATE_CODECS["fp32"]):
        is_finer = not usual.lossless and finer.size_bytes(count) > codecs[-1].size_bytes(count)
        codecs.append(finer if is_finer else codecs[-1])
    return codecs


def codec_for(usual: BlockCodec, count: int, sizes: Iterable[int]) -> BlockCodec:
    """Return the coarsest closing codec that yields one of ``sizes``, or else ``usual``.

    That is the codec of a single blob, and also that of the sum of several.
    """
    finer = set(sizes) - {usual.size_bytes(count)}
    return next(
        (each for each in codecs_by_precision(usual, count) if each.size_bytes(count) in finer), usual
    )


def read_values(usual: BlockCodec, data: Data, count: int) -> EncodedValues:
    """Wrap a pseudo-gradient or an update of any precision. Raises ValueError for invalid bytes."""
    return EncodedValues(codec_for(usual, count, [len(data)]), data, count)
