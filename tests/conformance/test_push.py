"""Blob pushes over both transports."""

import random

import pytest

from gossamer.gossip.blobs.messages import PUSH_BYTES_MAX
from tests.gossip.blobs.peers import Peer


@pytest.mark.parametrize("sizes", [(5000, 7000), (PUSH_BYTES_MAX,)], ids=["small", "beyond the window"])
async def test_a_push_is_delivered_and_confirmed(pair, clock, sizes):
    sender, receiver = (Peer(host, None) for host in pair)
    contents = [random.Random(size).randbytes(size) for size in sizes]
    for ref, data in zip(await sender.push(receiver, *contents), contents, strict=True):
        await receiver.collect(ref, sender)
        assert await receiver.store.get(ref) == data
    assert sender.server.uplink_bytes_per_s() is not None
