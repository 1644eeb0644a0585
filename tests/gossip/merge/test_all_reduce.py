"""An owner of many partitions shares its few download slots among the contributors."""

from unittest.mock import Mock

import trio

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.merge.messages import SignedContribution
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.merge.transfer.all_reduce import AllReduce
from gossamer.gossip.messages import BlobRef
from tests.gossip.merge.world import peer_named

OWNER, SILENT, HONEST = map(peer_named, range(3))
PARTITIONS = 128


async def test_silent_contributor_does_not_block_the_inputs_of_others(autojump_clock):
    slots = trio.CapacityLimiter(DEFAULT_LIMITS.fetches_max)
    fetched = []

    async def fetch(ref, holders, *_, **__):
        if holders == [HONEST]:
            await trio.sleep(0.1)
        async with slots:
            if holders == [SILENT]:
                await trio.sleep_forever()
            fetched.append(ref)

    moved = list(range(PARTITIONS))
    inputs = [BlobRef(root=bytes([partition]) * 32, size=16) for partition in moved]
    contributors = [
        SignedContribution(peer=peer, weight=1, moved=moved, inputs=inputs, signature=bytes(64))
        for peer in (OWNER, SILENT, HONEST)
    ]
    all_reduce = AllReduce(
        local=OWNER,
        host=Mock(),
        shape=MergeShape(weights=(16,) * PARTITIONS),
        sources=Mock(fetch=fetch),
        seeding=Mock(),
        timeouts=MergeTimeouts(DEFAULT_LIMITS),
        round_after=lambda _: None,
    )
    with trio.fail_after(60):
        assert await all_reduce._fetch_inputs(bytes(32), moved, contributors, 600) == {SILENT}
    assert sorted(fetched, key=inputs.index) == inputs
