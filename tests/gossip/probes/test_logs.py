"""Nodes that hold the same batches count the same ones, whatever their authors and order of arrival."""

import contextlib
import itertools
import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.common.errors import MalformedMessage
from gossamer.gossip.probes.batches import (
    BatchFault,
    InvalidBatch,
    LogRules,
    OfferOutcome,
    ProbeBatch,
    check_batch,
    log_name,
    make_batch,
    parse_batch,
)
from gossamer.gossip.probes.log import HEAD_ROW_BYTES, parse_rows
from gossamer.gossip.probes.logs import OPENINGS_WAITING_MAX, ProbeLogs
from tests.gossip.probes.signed_logs import (
    RULES,
    RUN,
    SIGNERS,
    Made,
    histories,
    logs,
    signed,
    what_counts,
)

# --- random histories, honest and dishonest ------------------------------------------------------------------


def offer_until_stable(table: ProbeLogs, packed: Sequence[bytes]) -> None:
    """Offer all batches repeatedly, as neighbors would, until nothing changes."""
    before = None
    while before != table.digest():
        before = table.digest()
        for item in packed:
            with contextlib.suppress(InvalidBatch):
                table.offer(item)


def counted(table: ProbeLogs) -> set[bytes]:
    return {batch.name for batch in table.counting()}


@settings(max_examples=60, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_counted_set_depends_only_on_the_held_batches(history: list[Made], rng: random.Random) -> None:
    packed = signed(history)
    expected = what_counts(packed)
    for _ in range(2):
        shuffled = [*packed, *rng.choices(packed, k=3)]
        rng.shuffle(shuffled)
        table = logs()
        offer_until_stable(table, shuffled)
        assert counted(table) == expected
        assert table.probes == sum(len(batch.probes) for batch in table.counting())


@settings(max_examples=60, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_two_halves_agree_after_reconciling(history: list[Made], rng: random.Random) -> None:
    packed = signed(history)
    halves = [logs(), logs()]
    heard: list[list[bytes]] = [[], []]
    for item in packed:
        for half in {0, 1} if rng.random() < 0.4 else {rng.randrange(2)}:
            heard[half].append(item)
    for table, items in zip(halves, heard, strict=True):
        rng.shuffle(items)
        offer_until_stable(table, items)
    reconcile(*halves)
    assert halves[0].digest() == halves[1].digest()
    assert counted(halves[0]) == counted(halves[1])


def reconcile(one: ProbeLogs, other: ProbeLogs) -> None:
    """Exchange missing batches until the version vectors are equal."""
    for _ in range(64):
        if one.digest() == other.digest():
            return
        for asker, server in ((one, other), (other, one)):
            for head in server.heads():
                for item in server.after(head.log, asker.skeleton(head.log), 1 << 20):
                    with contextlib.suppress(InvalidBatch):
                        asker.offer(item)
    raise AssertionError("they never agree")


@settings(max_examples=100, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_changes_add_up_to_the_counted_set(history: list[Made], rng: random.Random) -> None:
    """Whenever the changes are taken, the added batches minus the removed ones are those that count."""
    packed = signed(history)
    rng.shuffle(packed)
    table = logs()
    applied: set[bytes] = set()
    for item in packed * 3:
        with contextlib.suppress(InvalidBatch):
            table.offer(item)
        if rng.random() < 0.4:
            added, removed = table.take_changes()
            assert not applied & {batch.name for batch in added}
            assert applied >= {batch.name for batch in removed}
            applied |= {batch.name for batch in added}
            applied -= {batch.name for batch in removed}
            assert applied == counted(table)


@settings(max_examples=60, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_nodes_agree_on_the_batches_beyond_a_snapshot(history: list[Made], rng: random.Random) -> None:
    """Compare its maker, a newcomer that starts from it, and a node with another history of a forked log."""
    packed = signed(history)
    maker, newcomer, late = logs(), logs(), logs()
    offer_until_stable(maker, packed[: rng.randint(0, len(packed))])
    settlement = maker.settlement()
    assert maker.above(settlement) == []
    assert maker.settle(settlement)
    if rng.random() < 0.5:
        maker.prune(settlement)
    newcomer.begin_from(settlement)
    assert newcomer.probes == maker.probes

    offer_until_stable(late, rng.sample(packed, len(packed)))
    if not late.settle(settlement):
        assert any(head.forked for head in late.heads())
        late.begin_from(settlement)
    for table in (maker, newcomer, late):
        offer_until_stable(table, rng.sample(packed, len(packed)))
    reconcile(maker, late)
    reconcile(newcomer, late)
    reconcile(maker, newcomer)
    assert maker.probes == newcomer.probes == late.probes
    beyond = [{batch.name for batch in table.above(settlement) or ()} for table in (maker, newcomer, late)]
    assert beyond[0] == beyond[1] == beyond[2]


@settings(max_examples=100, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_earlier_snapshot_does_not_affect_the_result(history: list[Made], rng: random.Random) -> None:
    """Two nodes first rely on different snapshots, neither of which covers the other, and then on the same one."""
    packed = signed(history)
    maker, other, newcomer = logs(), logs(), logs()
    offer_until_stable(maker, rng.sample(packed, rng.randint(0, len(packed))))
    offer_until_stable(other, rng.sample(packed, rng.randint(0, len(packed))))
    before, latest = other.settlement(), maker.settlement()
    assert other.settle(before)
    if rng.random() < 0.5:
        assert other.prune(before)
    newcomer.begin_from(latest)
    for table in (maker, other):
        offer_until_stable(table, rng.sample(packed, len(packed)))
        if not table.settle(latest):
            table.begin_from(latest)
    for table in (maker, other, newcomer):
        offer_until_stable(table, rng.sample(packed, len(packed)))
    reconcile(maker, other)
    reconcile(newcomer, other)
    reconcile(maker, newcomer)
    assert maker.probes == other.probes == newcomer.probes
    beyond = [{batch.name for batch in table.above(latest) or ()} for table in (maker, other, newcomer)]
    assert beyond[0] == beyond[1] == beyond[2]


# --- one rule at a time ---------------------------------------------------------------------------------------------


def batch_after(
    before: bytes | None, table: ProbeLogs, *, clock: int, probes: bytes = b"\1\2", incarnation: int = 7
) -> bytes:
    signer = SIGNERS[0]
    parent = None
    if before is not None:
        parent = next(batch for batch in table.counting() if batch.packed == before)
    return make_batch(RUN, signer, parent, incarnation, clock, probes)


def test_a_log_grows_in_order_and_is_held_once() -> None:
    table = logs()
    first = batch_after(None, table, clock=0)
    assert table.offer(first)[0] is OfferOutcome.ACCEPTED
    second = batch_after(first, table, clock=2)
    assert logs().offer(second)[0] is OfferOutcome.ORPHAN
    assert table.offer(second)[0] is OfferOutcome.ACCEPTED
    assert table.offer(first)[0] is OfferOutcome.KNOWN
    assert table.probes == 4


def test_fork_truncates_the_log_and_undoes_later_batches() -> None:
    table = logs()
    first = batch_after(None, table, clock=0)
    table.offer(first)
    second, rival = (batch_after(first, table, clock=2, probes=probes) for probes in (b"\3", b"\4"))
    table.offer(second)
    third = batch_after(second, table, clock=3)
    table.offer(third)
    table.take_changes()
    assert table.offer(rival)[0] is OfferOutcome.FORK
    assert {batch.packed for batch in table.counting()} == {first}
    assert {batch.packed for batch in table.take_changes()[1]} == {second, third}
    assert table.offer(second)[0] is OfferOutcome.KNOWN
    assert table.offer(third)[0] is OfferOutcome.ORPHAN
    assert [head.forked for head in table.heads()] == [True]


def test_fork_proof_reaches_holders_of_either_side() -> None:
    tables = [logs(), logs(), logs()]
    first = batch_after(None, tables[0], clock=0)
    for table in tables:
        table.offer(first)
    sides = [batch_after(first, tables[0], clock=2, probes=probes) for probes in (b"\3", b"\4")]
    tables[0].offer(sides[0])
    tables[1].offer(sides[1])
    reconcile(tables[0], tables[1])
    reconcile(tables[1], tables[2])
    assert all({batch.packed for batch in table.counting()} == {first} for table in tables)


@pytest.mark.parametrize(
    ("clock", "probes", "fault"),
    [
        (1, b"\1", BatchFault.CLOCK_FELL),
        (2, b"\1" * 9, BatchFault.OVERSIZED),
        (2, b"\1" * 8, BatchFault.FLOOD),
    ],
)
def test_invalid_batch_is_refused_and_changes_nothing(clock: int, probes: bytes, fault: BatchFault) -> None:
    table = logs()
    first = batch_after(None, table, clock=2, probes=b"\1" * 7)
    table.offer(first)
    before = table.digest()
    with pytest.raises(InvalidBatch) as refused:
        table.offer(batch_after(first, table, clock=clock, probes=probes))
    assert refused.value.fault is fault
    assert table.digest() == before


def test_a_forged_signature_is_refused() -> None:
    table = logs()
    first = bytearray(batch_after(None, table, clock=0))
    offset = first.index(b"isignature") + 12
    first[offset] ^= 1
    with pytest.raises(InvalidBatch) as refused:
        table.offer(bytes(first))
    assert refused.value.fault is BatchFault.SIGNATURE


def test_a_batch_of_another_run_is_refused() -> None:
    table = ProbeLogs(run=bytes([1]) * 32, signer=SIGNERS[0], rules=RULES)
    with pytest.raises(InvalidBatch):
        table.offer(batch_after(None, logs(), clock=0))


def test_batch_with_a_future_clock_waits() -> None:
    table = logs()
    early = make_batch(RUN, SIGNERS[0], None, 1, RULES.reach + 3, b"\1")
    table.offer(early)
    assert table.probes == 0
    table.offer(make_batch(RUN, SIGNERS[1], None, 1, 0, b"\1\2\3"))
    assert table.probes == 4


def test_huge_clock_blocks_no_other_log_and_uses_bounded_memory() -> None:
    table = logs()
    before = None
    offered = []
    for _ in range(40):
        packed = make_batch(RUN, SIGNERS[0], before, 1, 10**9, b"\1")
        before = check_batch(RUN, packed, parse_batch(packed), before, RULES, SIGNERS[0])
        offered.append(table.offer(packed)[0])
    assert offered[:17] == [OfferOutcome.ACCEPTED] * 16 + [OfferOutcome.WAITING]
    assert OfferOutcome.ACCEPTED not in offered[16:]
    table.offer(make_batch(RUN, SIGNERS[1], None, 1, 0, b"\1\2\3"))
    assert table.probes == 3


def test_restore_accepts_interdependent_logs_in_any_order() -> None:
    """Two authors have one log each and a third has many. Every clock depends on the probes of the other logs."""
    table = logs()
    last: dict[tuple[int, int], ProbeBatch | None] = {}
    for number in range(180):
        for author, incarnation in ((0, 0), (1, 0), (2, number // 6)):
            key, clock = (author, incarnation), table.probes
            packed = make_batch(RUN, SIGNERS[author], last.get(key), incarnation, clock, b"\1")
            assert table.offer(packed)[0] is OfferOutcome.ACCEPTED
            last[key] = table.last(log_name(RUN, SIGNERS[author].peer, incarnation))
    held = [batch.packed for batch in table.batches()]
    assert table.probes == len(held) == 540

    for order in (held, held[270:] + held[:270]):
        again = logs()
        assert again.restore([*order, b"no batch"]) == [BatchFault.MALFORMED]
        assert again.digest() == table.digest()
        assert counted(again) == counted(table)


def test_batches_beyond_a_snapshot_survive_a_reset() -> None:
    """All of them do, although the log that is read first has to wait for the other."""
    table = logs()
    settlement = table.settlement()
    last: list[ProbeBatch | None] = [None, None]
    for _ in range(40):
        for author in (0, 1):
            table.offer(make_batch(RUN, SIGNERS[author], last[author], 0, table.probes, b"\1"))
            last[author] = table.last(log_name(RUN, SIGNERS[author].peer, 0))
    before = table.digest()
    table.begin_from(settlement)
    assert (table.digest(), table.probes) == (before, 80)


def test_opening_many_logs_does_not_raise_an_authors_share() -> None:
    """A reach of six pays for one extra log. Each further log waits for probes from other authors."""
    table = logs()
    for incarnation in range(20):
        table.offer(make_batch(RUN, SIGNERS[0], None, incarnation, 0, b"\1"))
    assert table.probes == 2
    for number in range(6):
        table.offer(make_batch(RUN, SIGNERS[1 + number % 2], None, number, 0, b"\1\1"))
    assert table.probes < 20


def test_log_forked_at_its_first_batch_keeps_its_rank() -> None:
    """Nodes may know different first batches of it, so their contents must not affect anything."""
    table = logs()
    for clock, probes in ((3, b"\1"), (0, b"\2")):
        table.offer(make_batch(RUN, SIGNERS[0], None, 5, clock, probes))
    assert table.probes == 0
    for incarnation in (9, 4):
        table.offer(make_batch(RUN, SIGNERS[0], None, incarnation, 2, b"\1"))
    # The forked log is the second of three, so the last one has rank 2 and waits.
    assert table.probes == 1


def test_one_author_cannot_fill_the_table() -> None:
    """A key can open any number of logs. Only the counted and earliest waiting ones are held, in any arrival order."""
    packed = [make_batch(RUN, SIGNERS[0], None, incarnation, 0, b"\1") for incarnation in range(60)]
    halves = [logs(), logs()]
    for table, order in zip(halves, (packed, packed[::-1]), strict=True):
        for item in order:
            assert table.offer(item)[0] is not OfferOutcome.FULL
            assert len(table._logs) <= 2 + OPENINGS_WAITING_MAX
        assert table.probes == 2
    reconcile(*halves)
    assert len(halves[0].heads()) == 2 + OPENINGS_WAITING_MAX
    # The dropped logs are accepted again once there is capacity for them.
    for table in halves:
        for number in range(6):
            table.offer(make_batch(RUN, SIGNERS[1 + number % 2], None, number, 0, b"\1\1"))
        offer_until_stable(table, packed)
    assert halves[0].probes == halves[1].probes > 8


def test_fork_in_an_evicted_log_does_not_cause_disagreement() -> None:
    """A node that held the proof and one that never had capacity for it count the same batches."""
    rivals = [make_batch(RUN, SIGNERS[0], None, 30, clock, b"\1") for clock in (0, 9)]
    others = [make_batch(RUN, SIGNERS[0], None, incarnation, 0, b"\1") for incarnation in range(20)]
    proved, filled = logs(), logs()
    for item in (*rivals, *others):
        proved.offer(item)
    for item in (*others, *rivals):
        filled.offer(item)
    reconcile(proved, filled)
    assert counted(proved) == counted(filled)


def test_many_forks_cause_one_recount() -> None:
    """Each proof reaches further back than the last. The counted set is recomputed only when it is queried."""
    table = logs(LogRules(probes_max=8, allowance=4000))
    chain: list[ProbeBatch] = []
    for number in range(3000):
        before = chain[-1] if chain else None
        packed = make_batch(RUN, SIGNERS[0], before, 1, 0, b"\1")
        chain.append(
            check_batch(RUN, packed, parse_batch(packed), before, LogRules(allowance=4000), SIGNERS[0])
        )
        assert table.offer(packed)[0] is OfferOutcome.ACCEPTED, number
    recounts = 0
    again = table._recount

    def count() -> None:
        nonlocal recounts
        recounts += 1
        again()

    table._recount = count  # type: ignore[method-assign]
    for number in range(2999, 0, -1):
        rival = make_batch(RUN, SIGNERS[0], chain[number - 1], 1, 0, b"\2")
        assert table.offer(rival)[0] is OfferOutcome.FORK
    assert table.probes == 1
    assert recounts == 1


def test_fork_below_a_settlement_is_reported_once() -> None:
    table = logs()
    table.offer(first := batch_after(None, table, clock=0))
    table.offer(batch_after(first, table, clock=2, probes=b"\3"))
    assert table.settle(table.settlement())
    before = table.digest()
    rivals = [batch_after(first, table, clock=2, probes=probes) for probes in (b"\4", b"\5")]
    assert [table.offer(rival)[0] for rival in (*rivals, *rivals)] == [OfferOutcome.FORK] + 3 * [
        OfferOutcome.KNOWN
    ]
    assert (table.digest(), table.probes) == (before, 3)


def test_leaving_one_batch_out_changes_the_vector() -> None:
    tables = [logs(), logs()]
    packed = [make_batch(RUN, signer, None, 1, 0, b"\1") for signer in SIGNERS]
    for table, items in zip(tables, (packed, packed[:-1]), strict=True):
        for item in items:
            table.offer(item)
    assert tables[0].digest() != tables[1].digest()


def test_long_log_is_caught_up_from_any_position() -> None:
    full, behind = logs(), logs()
    before = None
    for number, _ in enumerate(itertools.repeat(None, 50)):
        packed = make_batch(RUN, SIGNERS[0], before, 1, number, b"\1")
        before = check_batch(RUN, packed, parse_batch(packed), before, RULES, SIGNERS[0])
        full.offer(packed)
        if number < 13:
            behind.offer(packed)
    log = before.log
    missing = full.after(log, behind.skeleton(log), 1 << 20)
    assert len(missing) == 37
    assert len(full.after(log, behind.skeleton(log), 3 * len(missing[0]))) == 3


def test_malformed_version_vectors_are_refused() -> None:
    with pytest.raises(MalformedMessage, match=rf"1 bytes .* {HEAD_ROW_BYTES}"):
        parse_rows(b"x")
    with pytest.raises(MalformedMessage, match="invalid version vector"):
        parse_rows(b"\xff" * HEAD_ROW_BYTES)
