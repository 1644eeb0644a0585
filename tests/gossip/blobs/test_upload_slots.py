"""The order and number of upload slots, on a virtual clock."""

import trio

from gossamer.gossip.blobs.upload_slots import (
    FAST_S,
    SLOT_S_MAX,
    SLOTS_INITIAL,
    SLOW_S,
    UploadScheduler,
    UploadSlot,
)
from gossamer.netsim.world.determinism import SimClock
from gossamer.p2p.transport import PeerId


def request_slot(scheduler: UploadScheduler, peer: str) -> UploadSlot:
    slot = UploadSlot(scheduler, PeerId(peer))
    scheduler.request(slot)
    return slot


async def test_each_peer_gets_one_slot_before_any_gets_two(autojump_clock: SimClock) -> None:
    scheduler = UploadScheduler()
    greedy = [request_slot(scheduler, "greedy") for _ in range(5)]
    others = [request_slot(scheduler, name) for name in "ab"]
    assert [slot.granted for slot in greedy] == [True] * SLOTS_INITIAL + [False] * 3
    for slot in greedy[:SLOTS_INITIAL]:
        await trio.sleep(FAST_S)
        slot.end()
    assert all(slot.granted for slot in others)
    assert not any(slot.granted for slot in greedy)


async def test_peer_with_the_least_upload_time_goes_first(autojump_clock: SimClock) -> None:
    scheduler = UploadScheduler()
    slow, fast = request_slot(scheduler, "slow"), request_slot(scheduler, "fast")
    await trio.sleep(FAST_S)
    fast.end()
    await trio.sleep(SLOW_S / 2)
    blocking = request_slot(scheduler, "other")
    scheduler.request(again := UploadSlot(scheduler, slow.peer))
    scheduler.request(fast)
    slow.end()
    assert blocking.granted
    assert fast.granted
    assert not again.granted


async def test_slot_count_adapts_to_upload_speed(autojump_clock: SimClock) -> None:
    scheduler = UploadScheduler()
    queue = [request_slot(scheduler, str(number)) for number in range(40)]

    def active() -> list[UploadSlot]:
        return [slot for slot in queue if slot.granted]

    for expected in (3, 4, 5):
        first = active()[0]
        first.chunks_sent = 1
        first.end()
        assert len(active()) == expected
    for expected in (5, 1):  # The first five overlapped with fast uploads, so the link was not at fault.
        await trio.sleep(SLOW_S)
        for slot in active():
            slot.end()
        assert len(active()) == expected


async def test_overdue_slot_is_reclaimed(autojump_clock: SimClock) -> None:
    scheduler = UploadScheduler()
    for number in range(SLOTS_INITIAL):
        request_slot(scheduler, str(number))
    late = request_slot(scheduler, "late")
    assert not await late.wait_granted(SLOT_S_MAX / 2)
    assert await late.wait_granted(SLOT_S_MAX / 2 + 1)
