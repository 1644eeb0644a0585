"""The order and number of upload slots, on a virtual clock."""

from __future__ import annotations

import trio

from gossamer.gossip.blobs.upload_slots import AT_ONCE_FIRST, PLACE_S, QUICK_S, SLOW_S, ServingTurns, Turn
from gossamer.netsim.world.determinism import SimClock
from gossamer.p2p.transport import PeerId


def request_slot(scheduler: ServingTurns, peer: str) -> Turn:
    slot = Turn(scheduler, PeerId(peer))
    scheduler.ask(slot)
    return slot


async def test_each_peer_gets_one_slot_before_any_gets_two(autojump_clock: SimClock) -> None:
    scheduler = ServingTurns()
    greedy = [request_slot(scheduler, "greedy") for _ in range(5)]
    others = [request_slot(scheduler, name) for name in "ab"]
    assert [slot.begun for slot in greedy] == [True] * AT_ONCE_FIRST + [False] * 3
    for slot in greedy[:AT_ONCE_FIRST]:
        await trio.sleep(QUICK_S)
        slot.end()
    assert all(slot.begun for slot in others)
    assert not any(slot.begun for slot in greedy)


async def test_peer_with_the_least_upload_time_goes_first(autojump_clock: SimClock) -> None:
    scheduler = ServingTurns()
    slow, fast = request_slot(scheduler, "slow"), request_slot(scheduler, "fast")
    await trio.sleep(QUICK_S)
    fast.end()
    await trio.sleep(SLOW_S / 2)
    blocking = request_slot(scheduler, "other")
    scheduler.ask(again := Turn(scheduler, slow.peer))
    scheduler.ask(fast)
    slow.end()
    assert blocking.begun
    assert fast.begun
    assert not again.begun


async def test_slot_count_adapts_to_upload_speed(autojump_clock: SimClock) -> None:
    scheduler = ServingTurns()
    queue = [request_slot(scheduler, str(number)) for number in range(40)]

    def active() -> list[Turn]:
        return [slot for slot in queue if slot.begun]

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
    scheduler = ServingTurns()
    for number in range(AT_ONCE_FIRST):
        request_slot(scheduler, str(number))
    late = request_slot(scheduler, "late")
    assert not await late.wait_begun(PLACE_S / 2)
    assert await late.wait_begun(PLACE_S / 2 + 1)
