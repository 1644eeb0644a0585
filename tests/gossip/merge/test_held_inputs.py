"""The holder's side of a handover."""

from unittest.mock import AsyncMock, Mock

import trio

from gossamer.common.limits import Limits
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.merge.rounds.handover import HeldInputs
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from tests.gossip.merge.world import peer_named


async def test_identical_inputs_of_several_partitions_are_held_once():
    author = peer_named(0)
    zeros = Blob.of(bytes(16)).ref
    blobs = Mock(release_held=AsyncMock())
    shape = MergeShape((64, 64), updates=(16, 16))
    held = HeldInputs(host=Mock(blobs=blobs), shape=shape, sources=AsyncMock(), timeout_s=1)
    await held.hold(author, [zeros, zeros])
    blobs.pin_held.assert_called_once_with(author, zeros)


async def test_slow_authors_leave_half_of_the_fetches_to_merges(autojump_clock):
    async def fetch_forever(*_):
        await trio.sleep_forever()

    inputs = [Blob.of(bytes([number]) * 16).ref for number in range(128)]
    sources = Mock(fetch=AsyncMock(side_effect=fetch_forever))
    shape = MergeShape((64,) * 128, updates=(16,) * 128)
    held = HeldInputs(host=AsyncMock(), shape=shape, sources=sources, timeout_s=9)
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(held.hold, peer_named(number), inputs)
    assert sources.fetch.call_count == Limits().fetches_max // 2
