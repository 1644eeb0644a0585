"""Computing a blob's content address incrementally."""

import random
from itertools import pairwise

import pytest

from gossamer.gossip.blobs.manifests import Blob, ManifestBuilder
from gossamer.gossip.blobs.messages import CHUNK_BYTES


@pytest.mark.parametrize("size", [1, 100, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 4321])
@pytest.mark.parametrize("cuts", [0, 1, 30])
def test_parts_in_any_order_yield_the_same_content_address(size: int, cuts: int) -> None:
    rng = random.Random(cuts)
    data, builder = rng.randbytes(size), ManifestBuilder(size)
    ranges = [*pairwise(sorted({0, size, *rng.choices(range(size), k=cuts)}))]
    for start, stop in rng.sample(ranges, len(ranges)):
        buffer = memoryview(bytearray(data[start:stop]))
        builder.add(start, buffer)
        buffer[:] = bytes(len(buffer))
    blob = builder.blob(lambda: data)
    assert (blob.ref, blob.data) == (Blob.of(data).ref, data)
