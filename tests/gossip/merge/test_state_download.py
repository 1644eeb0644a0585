"""A download of the state survives merges, failures and restarts, with holders that keep only the newest results."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.transfer.state_download import StateDownload
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier

PARTITIONS = 4
RESULT_BYTES = 100 << 20
UPDATE_BYTES = 4 << 20
BYTES_PER_S = 1 << 20
RETAINED = 8
SHAPE = MergeShape(
    (RESULT_BYTES,) * PARTITIONS, updates=(UPDATE_BYTES,) * PARTITIONS, states=(RESULT_BYTES,) * PARTITIONS
)


def blob(height, partition, size):
    return BlobRef(root=bytes([height, partition]).ljust(32), size=size)


class Run:
    """Stands in for the chain, the holders and the local store. A record's hash is its height."""

    def __init__(self):
        self.records = {}
        self.get = self.records.get
        self.head = 0
        self.extended = ChangeNotifier()
        self.stored = set()
        self.holds = self.stored.__contains__
        self.fetched = []
        self.is_online = True
        self.merge()

    def merge(self, moved=range(PARTITIONS), has_updates=True):
        self.head += 1
        record = SimpleNamespace(
            parent=self.head - 1,
            contributors=[SimpleNamespace(peer="founder")],
            moved=list(moved),
            updates=[blob(self.head, each, UPDATE_BYTES) for each in moved if has_updates],
            results=[
                blob(self.head, each, RESULT_BYTES)
                if each in moved
                else self.head_record.record.results[each]
                for each in range(PARTITIONS)
            ],
        )
        self.head_record = self.records[self.head] = SimpleNamespace(record=record)
        self.extended.notify()

    def holders_of(self, committed, head):
        return ["founder"]

    async def fetch(self, ref, holders, timeout_s, *, volatile):
        if ref in self.stored:
            return
        is_recent_update = ref.size == UPDATE_BYTES and ref.root[0] > self.head - RETAINED
        if not (self.is_online and (is_recent_update or ref in self.head_record.record.results)):
            raise GossamerError("not held")
        await trio.sleep(ref.size / BYTES_PER_S)
        self.stored.add(ref)
        self.fetched.append(ref)

    async def keep(self, partition, result):
        assert result in self.stored

    async def advance(self, partition, before, update, result):
        assert update in self.stored
        self.stored.remove(before.results[partition])
        self.stored.add(result)

    def download(self, local="a", alive=("a", "founder")):
        swarm = SimpleNamespace(local=local, alive=lambda: alive, limits=DEFAULT_LIMITS)
        return StateDownload(
            swarm,
            chain=self,
            shape=SHAPE,
            store=self,
            sources=self,
            seeding=AsyncMock(),
            updates_retained=RETAINED,
        )

    def fetched_whole(self):
        return [ref.root[1] for ref in self.fetched if ref.size == RESULT_BYTES]


async def half_downloaded():
    run = Run()
    with trio.move_on_after(250):
        await run.download().run()
    assert run.fetched_whole() == [0, 1]
    return run


@pytest.mark.parametrize("turns", [[range(PARTITIONS)], [[0, 1], [2, 3]]], ids=["whole", "streaming"])
async def test_each_partition_is_fetched_once_although_the_download_outlasts_the_updates(
    turns, nursery, autojump_clock
):
    run = Run()

    async def keep_merging():
        while True:
            await trio.sleep(30)
            run.merge(turns[run.head % len(turns)])

    nursery.start_soon(keep_merging)
    reached = await run.download().run()
    assert run.head > RETAINED
    assert all(map(run.holds, reached.record.results))
    assert run.fetched_whole() == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("merges", "has_updates", "again"),
    [(RETAINED, True, []), (RETAINED + 1, True, [0, 1]), (1, False, [0, 1])],
)
async def test_restart_keeps_the_partitions_that_updates_can_advance(
    merges, has_updates, again, autojump_clock
):
    run = await half_downloaded()
    for _ in range(merges):
        run.merge(has_updates=has_updates)
    download = run.download()
    assert sum(map(run.holds, download.blobs())) == 2 - len(again)
    assert await download.run() is run.head_record
    assert run.fetched_whole() == [0, 1, *again, 2, 3]


async def test_outage_costs_no_finished_partition(autojump_clock):
    run = await half_downloaded()
    run.merge()
    run.is_online = False
    download = run.download()
    with pytest.raises(GossamerError):
        await download.run()
    run.merge()
    run.is_online = True
    await download.run()
    assert run.fetched_whole() == [0, 1, 2, 3]
    assert download.blobs() == run.head_record.record.results


async def test_members_that_join_together_begin_at_different_partitions(autojump_clock):
    run = Run()
    await run.download("b", alive=("a", "b", "founder")).run()
    assert run.fetched_whole() == [2, 3, 0, 1]
