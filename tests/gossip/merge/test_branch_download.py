"""Members share the download of a rival branch."""

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.timeouts import ASSUMED_UPLINK_BYTES_PER_S
from gossamer.gossip.merge.transfer.branch_download import download_branch
from gossamer.gossip.messages import BlobRef

SIZE = 60_000_000


async def count_uploads(members, partitions, idle=0):
    names = [f"member {number}" for number in range(members)]
    results = [BlobRef(root=bytes(32), size=SIZE)] * partitions
    stored = {name: set() for name in names}
    uplink = trio.StrictFIFOLock()
    uploads = []

    async def download(name):
        async def obtain(partition, holders):
            if not any(partition in stored.get(holder, ()) for holder in holders):
                if "rival" not in holders:
                    raise GossamerError("not held")
                async with uplink:
                    await trio.sleep(SIZE / ASSUMED_UPLINK_BYTES_PER_S)
                uploads.append(partition)
            stored[name].add(partition)

        partners = [each for each in names if each != name]
        await download_branch(results, obtain, local=name, partners=partners, holders=["rival"])
        assert len(stored[name]) == partitions

    async with trio.open_nursery() as nursery:
        for name in names[idle:]:
            nursery.start_soon(download, name)
    return len(uploads)


@pytest.mark.parametrize(("members", "partitions"), [(1, 47), (3, 47), (15, 47), (31, 8)])
async def test_the_rival_uploads_each_partition_once(members, partitions, autojump_clock):
    assert await count_uploads(members, partitions) == partitions


async def test_the_others_divide_the_share_of_a_partner_that_fetches_nothing(autojump_clock):
    assert await count_uploads(4, 48, idle=1) <= 1.2 * 48
