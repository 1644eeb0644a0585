"""The holder's side of a handover."""

from unittest.mock import AsyncMock, Mock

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
