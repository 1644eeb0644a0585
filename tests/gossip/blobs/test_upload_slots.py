"""Who is served next, and how many at once, on a clock of its own."""

from __future__ import annotations

import trio

from gossamer.gossip.blobs.upload_slots import AT_ONCE_FIRST, PLACE_S, QUICK_S, SLOW_S, ServingTurns, Turn
from gossamer.netsim.world.determinism import SimClock
from gossamer.p2p.transport import PeerId


def asked(turns: ServingTurns, peer: str) -> Turn:
    turn = Turn(turns, PeerId(peer))
    turns.ask(turn)
    return turn


async def test_each_peer_has_one_turn_before_anybody_has_two(autojump_clock: SimClock) -> None:
    turns = ServingTurns()
    greedy = [asked(turns, "greedy") for _ in range(5)]
    others = [asked(turns, name) for name in "ab"]
    assert [turn.begun for turn in greedy] == [True] * AT_ONCE_FIRST + [False] * 3
    for turn in greedy[:AT_ONCE_FIRST]:
        await trio.sleep(QUICK_S)
        turn.end()
    assert all(turn.begun for turn in others)
    assert not any(turn.begun for turn in greedy)


async def test_who_took_least_time_comes_first(autojump_clock: SimClock) -> None:
    turns = ServingTurns()
    slow, quick = asked(turns, "slow"), asked(turns, "quick")
    await trio.sleep(QUICK_S)
    quick.end()
    await trio.sleep(SLOW_S / 2)
    blocking = asked(turns, "somebody")
    turns.ask(again := Turn(turns, slow.peer))
    turns.ask(quick)
    slow.end()
    assert blocking.begun
    assert quick.begun
    assert not again.begun


async def test_there_are_as_many_turns_at_once_as_get_through(autojump_clock: SimClock) -> None:
    turns = ServingTurns()
    queue = [asked(turns, str(number)) for number in range(40)]

    def under_way() -> list[Turn]:
        return [turn for turn in queue if turn.begun]

    for expected in (3, 4, 5):
        first = under_way()[0]
        first.chunks_sent = 1
        first.end()
        assert len(under_way()) == expected
    for expected in (5, 1):  # The first five were under way beside quick ones, so the line was not at fault.
        await trio.sleep(SLOW_S)
        for turn in under_way():
            turn.end()
        assert len(under_way()) == expected


async def test_a_place_is_not_held_for_ever(autojump_clock: SimClock) -> None:
    turns = ServingTurns()
    for number in range(AT_ONCE_FIRST):
        asked(turns, str(number))
    late = asked(turns, "late")
    assert not await late.wait_begun(PLACE_S / 2)
    assert await late.wait_begun(PLACE_S / 2 + 1)
