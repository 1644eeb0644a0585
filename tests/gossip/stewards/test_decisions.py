"""Decisions converge in any order, and forged, foreign and replayed ones change nothing."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.stewards.decisions import Decisions, ForgedDecision
from gossamer.gossip.stewards.messages import (
    APPOINTMENTS_MAX,
    Appoint,
    BlockPeers,
    CancelRollBack,
    EndRun,
    KnownDecisions,
    LimitPace,
    RollBack,
)
from gossamer.netsim.world.world import ed25519_signer

FOUNDER, SECOND, VISITOR = KEYS = [ed25519_signer(0, number) for number in range(3)]
NONE = Decisions(bytes(32), (FOUNDER.peer,))
CHOICES = [
    Appoint(peer=SECOND.peer),
    BlockPeers(peers=(VISITOR.peer,)),
    BlockPeers(peers=()),
    EndRun(in_ms=5000),
    EndRun(in_ms=None),
    RollBack(height=8, point=9, results=bytes(32)),
    CancelRollBack(number=1),
    LimitPace(point=3, points_per_day=1000),
]


def decided(*choices, by=FOUNDER, after=NONE, at_s=1.0):
    for choice in choices:
        after = after.deciding(choice, by, at_s)
    return after


def test_later_decision_supersedes_only_its_own_kind():
    known = decided(EndRun(in_ms=0), BlockPeers(peers=(VISITOR.peer,)), EndRun(in_ms=None))
    assert (known.end, known.blocked) == (None, {VISITOR.peer})


@pytest.mark.parametrize(
    ("choice", "withdrawal"),
    [(CHOICES[1], CHOICES[2]), (CHOICES[3], CHOICES[4]), (CHOICES[5], CHOICES[6])],
)
def test_withdrawn_decision_cannot_be_replayed(choice, withdrawal):
    before = decided(choice)
    after = decided(withdrawal, after=before)
    assert after.verified(before.entries, VISITOR) is after
    assert not any((after.blocked, after.end, after.rollback))
    assert not before.covers(after.entries)


def test_decision_of_another_run_is_refused():
    other = decided(EndRun(in_ms=0), after=Decisions(b"\x01" * 32, NONE.named))
    with pytest.raises(ForgedDecision):
        NONE.verified(other.entries, VISITOR)


@pytest.mark.parametrize(
    "change", [{"number": 9999}, {"at_ms": 0}, {"choice": EndRun(in_ms=0)}, {"steward": SECOND.peer}]
)
def test_altered_decision_is_refused(change):
    [decision] = decided(EndRun(in_ms=10**9)).entries
    with pytest.raises(ForgedDecision):
        NONE.verified([replace(decision, **change)], VISITOR)


def test_visitor_cannot_appoint_itself():
    own = decided(
        Appoint(peer=SECOND.peer), EndRun(in_ms=0), by=VISITOR, after=Decisions(NONE.run, (VISITOR.peer,))
    )
    assert len(own.entries) == 2
    assert NONE.verified(own.entries, VISITOR) is NONE


def test_appointed_steward_decides_and_cannot_be_blocked():
    known = decided(Appoint(peer=SECOND.peer))
    known = decided(BlockPeers(peers=(FOUNDER.peer, SECOND.peer, VISITOR.peer)), by=SECOND, after=known)
    assert NONE.verified(known.entries, VISITOR).blocked == {VISITOR.peer}


def test_appointments_are_bounded():
    peers = [ed25519_signer(1, number).peer for number in range(APPOINTMENTS_MAX + 1)]
    known = decided(*(Appoint(peer=peer) for peer in peers), *CHOICES)
    assert known.stewards == (FOUNDER.peer, *peers[:-1])
    packed = encode(KnownDecisions(decisions=known.entries))
    assert decode(packed, KnownDecisions, bytes_max=len(packed)).decisions == known.entries


def test_steward_that_has_missed_decisions_supersedes_them_but_not_the_limit_on_the_pace():
    current = decided(EndRun(in_ms=0), LimitPace(point=500, points_per_day=1), at_s=100.0)
    outdated = decided(LimitPace(point=0, points_per_day=1), EndRun(in_ms=None), at_s=200.0)
    known = current.including(outdated.entries)
    assert (known.end, known.latest(LimitPace).choice.point) == (None, 500)


@given(
    st.lists(st.tuples(st.integers(0, 2), st.sampled_from(CHOICES), st.booleans()), max_size=10), st.randoms()
)
def test_members_agree_whatever_the_order_of_their_exchanges(actions, rng):
    views, history = [NONE] * 3, []
    for member, choice, syncs in actions:
        if syncs:
            views[member] = views[member].including(rng.choice(views).entries)
        views[member] = views[member].deciding(choice, KEYS[member], rng.randrange(3))
        history.append(views[member].entries)
    outcomes = set()
    for _ in range(3):
        known = NONE
        for entries in rng.sample(history, len(history)):
            known = known.including(entries)
        outcomes.add(known)
        assert all(known.covers(entries) for entries in history)
    assert len(outcomes) == 1


GENUINE = decided(*CHOICES[:2], CHOICES[3], CHOICES[5], CHOICES[7])
PACKED = encode(KnownDecisions(decisions=GENUINE.entries))


@given(st.integers(0, len(PACKED)), st.integers(0, 4), st.binary(max_size=4))
def test_mutated_bytes_yield_no_decision_that_the_steward_did_not_make(at, removed, inserted):
    data = PACKED[:at] + inserted + PACKED[at + removed :]
    with contextlib.suppress(MalformedMessage, ForgedDecision):
        message = decode(data, KnownDecisions, bytes_max=len(data))
        assert set(NONE.verified(message.decisions, VISITOR).entries) <= set(GENUINE.entries)


@given(st.binary(max_size=300))
def test_random_bytes_are_malformed(data):
    with pytest.raises(MalformedMessage):
        decode(data, KnownDecisions, bytes_max=300)
