"""Makes a small model's merges as large as those of a larger model, by padding what its codec encodes.

Nodes store, hash and transfer the padding like any other bytes, so latency and protocol overhead are unscaled.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from unittest import mock

from torch import Tensor

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs import push
from gossamer.gossip.blobs.messages import PUSH_BYTES_MAX
from gossamer.netsim.run import trained_swarm
from gossamer.netsim.world.network import open_sim_network
from gossamer.training.codecs.codec import BlockCodec, check_size
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.kernels import PackedValues

BLOCK = 4096
"""The padding is a whole number of bytes per this many values, so that it adds up over streamed blocks."""


class PaddedCodec:
    """Appends zeros to the output of ``codec``, which makes it ``factor`` times as long."""

    lossless = False
    """Nodes take the bytes of a lossless codec for plain fp32."""

    def __init__(self, codec: BlockCodec, factor: float) -> None:
        self._codec = codec
        self._padding_per_block = round((factor - 1) * codec.size_bytes(BLOCK))

    def sections(self, count: int) -> tuple[int, ...]:
        return (*self._codec.sections(count), count * self._padding_per_block // BLOCK)

    def size_bytes(self, count: int) -> int:
        return sum(self.sections(count))

    def encode(self, values: Tensor) -> bytes:
        return self._codec.encode(values).ljust(self.size_bytes(len(values)), b"\0")

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        return self._codec.decode(self._unpadded(data, count), count)

    def packed(self, data: bytes | memoryview, count: int) -> PackedValues | None:
        return self._codec.packed(self._unpadded(data, count), count)

    def _unpadded(self, data: bytes | memoryview, count: int) -> memoryview:
        check_size(self, data, count)
        return memoryview(data)[: self._codec.size_bytes(count)]


def padded_updates(factor: float) -> AbstractContextManager[object]:
    """Return a context in which new nodes pad their pseudo-gradients and updates by ``factor``."""
    padded = {name: PaddedCodec(codec, factor) for name, codec in UPDATE_CODECS.items() if factor > 1}
    return mock.patch.dict(UPDATE_CODECS, padded)


@contextmanager
def scaled_limits(*, size_divisor: int, rate_divisor: int) -> Iterator[None]:
    """Make nodes push and time out as at real size, although merges and bandwidths are divided by these numbers."""
    limits = replace(
        DEFAULT_LIMITS, merge_bytes_per_s_min=DEFAULT_LIMITS.merge_bytes_per_s_min // rate_divisor
    )
    with (
        mock.patch.object(push, "PUSH_BYTES_MAX", PUSH_BYTES_MAX // size_divisor),
        mock.patch.object(trained_swarm, "open_sim_network", partial(open_sim_network, limits=limits)),
    ):
        yield
