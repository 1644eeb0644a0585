"""The name of a shard whose bytes are never all there."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from gossamer.gossip.blobs.manifests import Outliner, Shard
from gossamer.gossip.blobs.messages import CHUNK_BYTES


@pytest.mark.parametrize("size", [1, 100, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 4321])
@pytest.mark.parametrize("cuts", [0, 1, 30])
def test_parts_in_any_order_come_to_the_name_of_the_whole(size: int, cuts: int) -> None:
    rng = random.Random(cuts)
    data, outliner = rng.randbytes(size), Outliner(size)
    places = [*pairwise(sorted({0, size, *rng.choices(range(size), k=cuts)}))]
    for start, stop in rng.sample(places, len(places)):
        room = memoryview(bytearray(data[start:stop]))
        outliner.add(start, room)
        room[:] = bytes(len(room))
    shard = outliner.shard(lambda: data)
    assert (shard.ref, shard.data) == (Shard.of(data).ref, data)
