"""Scores fall with offences and recover over time, and bans expire."""

import pytest
import trio

from gossamer.common.errors import CallRefused
from gossamer.gossip.reputation import (
    BAN_S,
    COSTS,
    HALF_LIFE_S,
    NOT_ALLOWED,
    PEERS_MAX,
    SCORE_MAX,
    PeerReputation,
)
from gossamer.p2p.transport import PeerId

PEER = PeerId("peer")


async def test_offences_cost_by_reason_and_are_counted(autojump_clock):
    reputation = PeerReputation()
    reputation.penalize(PEER, "hash", "chunk 3 does not match its hash")
    reputation.penalize(PEER, "stall")
    assert reputation.score(PEER) == pytest.approx(SCORE_MAX - COSTS["hash"] - COSTS["stall"])
    assert reputation.refusals == {"hash": 1, "stall": 1}
    assert reputation.last_problem(PEER) == "stall"
    assert reputation.score(PeerId("other")) == SCORE_MAX
    assert reputation.last_problem(PeerId("other")) == ""


async def test_missing_blob_is_counted_but_not_logged(autojump_clock, log_entries):
    reputation = PeerReputation()
    reputation.penalize(PEER, "not-held")
    reputation.penalize(PEER, "hash")
    assert reputation.refusals == {"not-held": 1, "hash": 1}
    assert [entry["reason"] for entry in log_entries] == ["hash"]


async def test_lost_points_decay_with_a_half_life(autojump_clock):
    reputation = PeerReputation()
    reputation.penalize(PEER, "hash")
    await trio.sleep(HALF_LIFE_S)
    assert reputation.score(PEER) == pytest.approx(SCORE_MAX - COSTS["hash"] / 2)


async def test_ban_is_announced_once_and_expires(autojump_clock):
    reputation, banned = PeerReputation(), []
    reputation.on_ban(lambda peer, problem: banned.append((peer, problem)))
    for _ in range(5):
        reputation.penalize(PEER, "malformed", "garbage")
    assert banned == [(PEER, "malformed: garbage")]
    assert reputation.is_banned(PEER)
    assert reputation.score(PEER) == 0.0
    await trio.sleep(BAN_S)
    assert not reputation.is_banned(PEER)
    assert reputation.score(PEER) == pytest.approx(SCORE_MAX / 2)


async def test_occasional_offences_never_ban(autojump_clock):
    reputation = PeerReputation()
    for _ in range(100):
        reputation.penalize(PEER, "stall")
        await trio.sleep(60)
    assert not reputation.is_banned(PEER)


async def test_peer_missing_from_the_allow_list_is_banned(autojump_clock):
    reputation, stranger = PeerReputation([PEER]), PeerId("stranger")
    assert (reputation.is_banned(PEER), reputation.last_problem(PEER)) == (False, "")
    assert (reputation.is_banned(stranger), reputation.last_problem(stranger)) == (True, NOT_ALLOWED)
    for _ in range(5):
        reputation.penalize(PEER, "malformed")
    assert reputation.is_banned(PEER)
    assert "malformed" in reputation.last_problem(PEER)


async def test_memory_is_bounded_and_keeps_the_worst(autojump_clock):
    reputation = PeerReputation()
    reputation.penalize(PEER, "hash")
    for number in range(PEERS_MAX + 10):
        reputation.penalize(PeerId(f"stranger {number}"), "broken")
    assert len(reputation._scores) == PEERS_MAX
    assert reputation.score(PEER) < SCORE_MAX / 2 + 1


async def test_banned_peer_is_sent_the_reason(autojump_clock: object) -> None:
    reputation = PeerReputation()
    while not reputation.is_banned(PEER):
        reputation.penalize(PEER, "hash", "wrong bytes")
    with pytest.raises(CallRefused, match="hash: wrong bytes"):
        reputation.check_not_blocked(PEER)
