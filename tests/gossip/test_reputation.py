"""Scores fall with offences and recover over time, and bans expire."""

from __future__ import annotations

import pytest
import trio

from gossamer.common.errors import CallRefused
from gossamer.gossip.reputation import (
    BAN_S,
    COSTS,
    HALF_LIFE_S,
    NOT_ALLOWED,
    PEERS_MAX,
    STANDING_MAX,
    PeerLedger,
)
from gossamer.p2p.transport import PeerId

PEER = PeerId("peer")


async def test_offences_cost_by_reason_and_are_counted(autojump_clock):
    reputation = PeerLedger()
    reputation.note(PEER, "hash", "chunk 3 does not match its hash")
    reputation.note(PEER, "stall")
    assert reputation.standing(PEER) == pytest.approx(STANDING_MAX - COSTS["hash"] - COSTS["stall"])
    assert reputation.refusals == {"hash": 1, "stall": 1}
    assert reputation.last_problem(PEER) == "stall"
    assert reputation.standing(PeerId("other")) == STANDING_MAX
    assert reputation.last_problem(PeerId("other")) == ""


async def test_missing_blob_is_counted_but_not_logged(autojump_clock, told):
    reputation = PeerLedger()
    reputation.note(PEER, "not-held")
    reputation.note(PEER, "hash")
    assert reputation.refusals == {"not-held": 1, "hash": 1}
    assert [entry["reason"] for entry in told] == ["hash"]


async def test_lost_points_decay_with_a_half_life(autojump_clock):
    reputation = PeerLedger()
    reputation.note(PEER, "hash")
    await trio.sleep(HALF_LIFE_S)
    assert reputation.standing(PEER) == pytest.approx(STANDING_MAX - COSTS["hash"] / 2)


async def test_ban_is_announced_once_and_expires(autojump_clock):
    reputation, banned = PeerLedger(), []
    reputation.on_ban(lambda peer, problem: banned.append((peer, problem)))
    for _ in range(5):
        reputation.note(PEER, "malformed", "garbage")
    assert banned == [(PEER, "malformed: garbage")]
    assert reputation.banned(PEER)
    assert reputation.standing(PEER) == 0.0
    await trio.sleep(BAN_S)
    assert not reputation.banned(PEER)
    assert reputation.standing(PEER) == pytest.approx(STANDING_MAX / 2)


async def test_occasional_offences_never_ban(autojump_clock):
    reputation = PeerLedger()
    for _ in range(100):
        reputation.note(PEER, "stall")
        await trio.sleep(60)
    assert not reputation.banned(PEER)


async def test_peer_missing_from_the_allow_list_is_banned(autojump_clock):
    reputation, stranger = PeerLedger([PEER]), PeerId("stranger")
    assert (reputation.banned(PEER), reputation.last_problem(PEER)) == (False, "")
    assert (reputation.banned(stranger), reputation.last_problem(stranger)) == (True, NOT_ALLOWED)
    for _ in range(5):
        reputation.note(PEER, "malformed")
    assert reputation.banned(PEER)
    assert "malformed" in reputation.last_problem(PEER)


async def test_memory_is_bounded_and_keeps_the_worst(autojump_clock):
    reputation = PeerLedger()
    reputation.note(PEER, "hash")
    for number in range(PEERS_MAX + 10):
        reputation.note(PeerId(f"stranger {number}"), "broken")
    assert len(reputation._scores) == PEERS_MAX
    assert reputation.standing(PEER) < STANDING_MAX / 2 + 1


async def test_banned_peer_is_sent_the_reason(autojump_clock: object) -> None:
    reputation = PeerLedger()
    while not reputation.banned(PEER):
        reputation.note(PEER, "hash", "wrong bytes")
    with pytest.raises(CallRefused, match="hash: wrong bytes"):
        reputation.admit(PEER)
