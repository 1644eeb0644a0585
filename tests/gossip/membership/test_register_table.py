"""The register table converges in any delivery order and stores only validated registers."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.cbor import encode
from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.gossip.membership.envelopes import OfferResult, signed_payload
from gossamer.gossip.membership.messages import ProbeSnapshot, SignedRegister, SnapshotVote
from gossamer.gossip.membership.register_table import (
    AUTHOR_SILENCE_S,
    GONE_KEPT,
    GONE_S,
    HEARD_ONCE_S,
    PURPOSE,
    TOMBSTONE_S,
    RegisterTable,
    TableDifference,
    _Versions,
)
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.identity.keys import Identity
from tests.gossip.world import IDENTITIES, OTHER_RUN, RUN, heartbeat

ALICE, BOB, CAROL = IDENTITIES[:3]


def table(identity=ALICE, *, run=RUN, incarnation=1, limits=DEFAULT_LIMITS):
    return RegisterTable(signer=identity, run=run, incarnation=incarnation, limits=limits)


def _history():
    """Return registers of three authors with two incarnations each, including equivocations."""
    registers = []
    for author in (ALICE, BOB, CAROL):
        for incarnation in (1, 2):
            author_table = table(author, incarnation=incarnation)
            registers += [author_table.publish("heartbeat", heartbeat(step=step), 0.0) for step in range(3)]
            registers.append(author_table.publish("heartbeat", heartbeat(leaving=True), 0.0))
        twin = table(author, incarnation=2)
        registers.append(twin.publish("heartbeat", heartbeat(agent="twin"), 0.0))
    return registers


HISTORY = _history()


@given(st.permutations(range(len(HISTORY))), st.lists(st.sampled_from(range(len(HISTORY)))))
def test_tables_that_saw_the_same_registers_are_equal(order, repeats):
    reference, shuffled = table(IDENTITIES[3]), table(IDENTITIES[4])
    for index in range(len(HISTORY)):
        reference.offer(encode(HISTORY[index]), 0.0)
    for index in [*repeats, *order, *repeats]:
        shuffled.offer(encode(HISTORY[index]), 0.0)
    assert shuffled.versions() == reference.versions()


@given(st.lists(st.sampled_from(range(len(HISTORY)))), st.lists(st.sampled_from(range(len(HISTORY)))))
def test_one_exchange_of_differences_makes_two_tables_equal(left_seen, right_seen):
    left, right = table(IDENTITIES[3]), table(IDENTITIES[4])
    for seen, side in ((left_seen, left), (right_seen, right)):
        for index in seen:
            side.offer(encode(HISTORY[index]), 0.0)
    of_left, of_right = left.compare(right.versions()), right.compare(left.versions())
    for_left, for_right = of_right.missing, of_left.missing
    assert sorted(right.packed_for(of_left.wanted)) == sorted(for_left)
    assert sorted(left.packed_for(of_right.wanted)) == sorted(for_right)
    for packed in for_left:
        assert left.offer(packed, 0.0) is OfferResult.ACCEPTED
    for packed in for_right:
        right.offer(packed, 0.0)
    assert left.versions() == right.versions()
    assert left.compare(right.versions()) == TableDifference(missing=[], wanted=[])


@pytest.mark.parametrize(
    "registers",
    [bytes(39), b"b" * 40 + b"a" * 40, b"a" * 40 + b"a" * 40],
    ids=["truncated", "not sorted", "named twice"],
)
def test_malformed_versions_are_rejected(registers):
    with pytest.raises(MalformedMessage):
        table().compare(registers)


def test_bytes_that_are_not_a_register_are_malformed():
    assert table().offer(b"\xff" * 8, 0.0) is OfferResult.MALFORMED
    assert table().offer(encode(heartbeat()), 0.0) is OfferResult.MALFORMED


def _forgeries():
    """Return forged variants of a genuine register of BOB, each with its expected result."""
    genuine = table(BOB).publish("heartbeat", heartbeat(), 0.0)

    def signed(**changes: object) -> SignedRegister:
        changed = msgspec.structs.replace(genuine, **changes)
        return msgspec.structs.replace(changed, signature=BOB.sign(PURPOSE, signed_payload(RUN, changed)))

    return {
        "someone else's name": (msgspec.structs.replace(genuine, author=CAROL.peer), OfferResult.SIGNATURE),
        "a later sequence": (msgspec.structs.replace(genuine, sequence=9), OfferResult.SIGNATURE),
        "a later incarnation": (msgspec.structs.replace(genuine, incarnation=9), OfferResult.SIGNATURE),
        "another body": (
            msgspec.structs.replace(genuine, body=encode(heartbeat(step=7))),
            OfferResult.SIGNATURE,
        ),
        "another run": (
            table(BOB, run=OTHER_RUN).publish("heartbeat", heartbeat(), 0.0),
            OfferResult.SIGNATURE,
        ),
        "not a peer id": (msgspec.structs.replace(genuine, author="0" * 52), OfferResult.SIGNATURE),
        "garbage for a body": (signed(body=b"\xff" * 8), OfferResult.MALFORMED),
        "a body of another type": (signed(body=encode(genuine)), OfferResult.MALFORMED),
        "an unknown kind": (signed(kind="rumour"), OfferResult.UNKNOWN_KIND),
        "too large": (signed(body=bytes(12 << 10)), OfferResult.OVERSIZED),
    }


@pytest.mark.parametrize("forgery", _forgeries())
def test_forged_registers_leave_the_table_unchanged(forgery):
    register, expected = _forgeries()[forgery]
    local = table(limits=Limits(notice_bytes_max=8 << 10))
    before = local.versions()
    assert local.offer(encode(register), 0.0) is expected
    assert local.versions() == before
    assert local.authors() == []


def test_replays_are_reported_as_known():
    bob = table(BOB)
    first, second = (bob.publish("heartbeat", heartbeat(step=step), 0.0) for step in (1, 2))
    local = table()
    assert [local.offer(encode(n), 0.0) for n in (second, first, second)] == [
        OfferResult.ACCEPTED,
        OfferResult.KNOWN,
        OfferResult.KNOWN,
    ]
    assert local.get(BOB.peer, "heartbeat") == second


def test_own_register_from_a_higher_incarnation_makes_the_incarnation_jump():
    forgotten = table(incarnation=40)
    returned = [forgotten.publish("heartbeat", heartbeat(step=step), 0.0) for step in range(5)][-1]
    restored = table(incarnation=7)
    restored.publish("heartbeat", heartbeat(step=3), 0.0)
    other = table(BOB)
    other.offer(encode(returned), 0.0)

    assert restored.offer(encode(returned), 0.0) is OfferResult.ACCEPTED

    assert restored.incarnation == 41
    assert restored.statistics().incarnation_jumps == 1
    republished = restored.get(ALICE.peer, "heartbeat")
    assert republished is not None
    assert other.offer(encode(republished), 0.0) is OfferResult.ACCEPTED
    assert other.body_of(ALICE.peer, "heartbeat", type(heartbeat())).step == 3


def test_full_table_keeps_active_authors_and_drops_silent_ones():
    local = table(limits=Limits(members_max=3))
    tables = [table(identity) for identity in IDENTITIES[1:4]]
    bob, carol, dave = (encode(each.publish("heartbeat", heartbeat(), 0.0)) for each in tables)
    active = tables[1]
    assert local.offer(bob, 0.0) is OfferResult.ACCEPTED
    assert local.offer(carol, 4.0) is OfferResult.ACCEPTED
    assert local.offer(encode(active.publish("heartbeat", heartbeat(), 5.0)), 5.0) is OfferResult.ACCEPTED
    assert local.offer(dave, 10.0) is OfferResult.TABLE_FULL
    assert local.offer(dave, AUTHOR_SILENCE_S) is OfferResult.ACCEPTED
    assert local.authors() == [CAROL.peer, IDENTITIES[3].peer]


def test_long_silent_authors_are_dropped_only_when_there_are_many():
    local = table()
    for number in range(GONE_KEPT + 1):
        author = table(Identity.generate())
        for at_s in (-2.0, 0.0 if number else 1.0):
            packed = encode(author.publish("heartbeat", heartbeat(), at_s))
            assert local.offer(packed, at_s) is OfferResult.ACCEPTED
    active = table(BOB)
    for at_s in (598.0, 600.0):
        local.offer(encode(active.publish("heartbeat", heartbeat(), at_s)), at_s)
    local.drop_gone(GONE_S)
    assert local.count_authors() == GONE_KEPT + 2
    local.drop_gone(GONE_S + 1.0)
    assert local.authors() == [BOB.peer]


def test_authors_heard_only_once_are_dropped_early():
    """A newcomer receives the last heartbeats of many departed members and cannot know how old they are."""
    last_heartbeats = [
        encode(table(Identity.generate()).publish("heartbeat", heartbeat(), 0.0)) for _ in range(200)
    ]
    local, active = table(), table(BOB)
    for packed in last_heartbeats:
        local.offer(packed, 0.0)
    for at_s in range(0, int(HEARD_ONCE_S), 30):
        local.offer(encode(active.publish("heartbeat", heartbeat(), at_s)), at_s)
        local.drop_gone(at_s)
    assert local.count_authors() == 201
    local.drop_gone(HEARD_ONCE_S)
    assert local.authors() == [BOB.peer]


def test_dropped_author_returns_only_with_a_newer_register():
    author, local, other = table(BOB), table(limits=Limits(members_max=2)), table(CAROL)
    packed = encode(author.publish("heartbeat", heartbeat(), 0.0))
    for each in (local, other):
        assert each.offer(packed, 0.0) is OfferResult.ACCEPTED
    newcomer = encode(table(IDENTITIES[3]).publish("heartbeat", heartbeat(), 0.0))
    assert local.offer(newcomer, AUTHOR_SILENCE_S) is OfferResult.ACCEPTED
    assert local.compare(other.versions()).wanted == []
    assert local.offer(packed, 2 * AUTHOR_SILENCE_S) is OfferResult.KNOWN
    assert local.authors() == [IDENTITIES[3].peer]
    news = encode(author.publish("heartbeat", heartbeat(step=1), 2 * AUTHOR_SILENCE_S))
    assert local.offer(news, 2 * AUTHOR_SILENCE_S) is OfferResult.ACCEPTED
    assert local.authors() == [BOB.peer]


def test_tombstone_expires():
    """A node that lost its incarnation counter publishes old stamps, and a tombstone would never correct it."""
    local = table(limits=Limits(members_max=2))
    packed, newcomer = (
        encode(table(identity).publish("heartbeat", heartbeat(), 0.0)) for identity in (BOB, CAROL)
    )
    local.offer(packed, 0.0)
    local.offer(newcomer, AUTHOR_SILENCE_S)
    assert local.offer(packed, AUTHOR_SILENCE_S + TOMBSTONE_S - 1) is OfferResult.KNOWN
    assert local.offer(packed, AUTHOR_SILENCE_S + TOMBSTONE_S) is OfferResult.ACCEPTED


def test_listener_gets_stored_registers_then_changes_and_drops():
    local = table(limits=Limits(members_max=2))
    local.publish("heartbeat", heartbeat(), 0.0)
    changes = []
    local.on_change(lambda author, kind, body: changes.append((author, kind, body)))
    bob = encode(table(BOB).publish("heartbeat", heartbeat(), 0.0))
    assert [local.offer(bob, 0.0) for _ in range(2)] == [OfferResult.ACCEPTED, OfferResult.KNOWN]
    local.publish("heartbeat", heartbeat(step=1), 0.0)
    local.offer(encode(table(CAROL).publish("heartbeat", heartbeat(), 0.0)), AUTHOR_SILENCE_S)
    assert changes == [
        (ALICE.peer, "heartbeat", heartbeat()),
        (BOB.peer, "heartbeat", heartbeat()),
        (ALICE.peer, "heartbeat", heartbeat(step=1)),
        (BOB.peer, "heartbeat", None),
        (CAROL.peer, "heartbeat", heartbeat()),
    ]


def test_largest_valid_register_is_accepted():
    address = "/dns4/" + "a" * 240 + "/tcp/4100"
    author_table, local = table(BOB), table()
    largest = heartbeat(addresses=[address] * 8, agent="x" * 64)
    assert local.offer(encode(author_table.publish("heartbeat", largest, 0.0)), 0.0) is OfferResult.ACCEPTED


def test_publishing_an_oversized_register_is_rejected():
    with pytest.raises(ValueError, match="peers accept"):
        table(limits=Limits(notice_bytes_max=300)).publish("heartbeat", heartbeat(), 0.0)


@given(
    st.lists(
        st.tuples(
            st.sampled_from([bytes([n]) * 16 for n in range(9)]),
            st.none() | st.binary(min_size=24, max_size=24),
        )
    )
)
def test_versions_stay_sorted(changes):
    versions, plain = _Versions(), {}
    for key, stamp in changes:
        if stamp is not None:
            versions.put(key + stamp)
            plain[key] = stamp
        elif key in plain:
            versions.drop(key)
            del plain[key]
    assert versions.to_bytes() == b"".join(sorted(key + stamp for key, stamp in plain.items()))


def test_authors_are_counted_without_listing_them():
    local = table()
    counts = [local.count_authors()]
    local.offer(encode(table(BOB).publish("heartbeat", heartbeat(), 0.0)), 0.0)
    counts.append(local.count_authors())
    local.publish("heartbeat", heartbeat(), 0.0)
    local.publish("heartbeat", heartbeat(step=1), 0.0)
    counts.append(local.count_authors())
    assert counts == [0, 1, 2]
    assert len(local.authors()) == 2


@pytest.mark.parametrize(
    ("limits", "expected"),
    [(DEFAULT_LIMITS, OfferResult.ACCEPTED), (Limits(notices_per_author_max=1), OfferResult.TABLE_FULL)],
)
def test_registers_per_author_are_limited(limits, expected):
    author, receiver = table(BOB), table(limits=limits)
    ref = BlobRef(root=bytes(32), size=1)
    vote = SnapshotVote(snapshot=ProbeSnapshot(probes=1, settlement=ref, state=ref), certificate=None)

    def offer(source, kind, body):
        return receiver.offer(encode(source.publish(kind, body, 0.0)), 0.0)

    assert offer(author, "heartbeat", heartbeat()) is OfferResult.ACCEPTED
    assert offer(author, "snapshot", vote) is expected
    assert (receiver.get(BOB.peer, "snapshot") is not None) == (expected is OfferResult.ACCEPTED)
    assert offer(author, "heartbeat", heartbeat(step=1)) is OfferResult.ACCEPTED, (
        "an update needs no new place"
    )
    assert offer(table(CAROL), "snapshot", vote) is OfferResult.ACCEPTED
