"""However probes are applied and undone, the weights equal those of the counted probes, bit for bit."""

import contextlib
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.gossip.probes.batches import InvalidBatch, ProbeBatch
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import SettledLog, Settlement
from gossamer.node.one_byte.applied_probes import AppliedProbes
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.one_byte.learner import ProbeRun
from gossamer.training.spec.run_spec import parse_run_spec
from tests.gossip.probes.signed_logs import RUN, Made, histories, logs, signed, what_counts
from tests.training.one_byte.synthetic_learner import synthetic_learner

SPEC = parse_run_spec('name = "applied"\ninit = "shared"\n[one_byte]\nstep_size = 1e-2\nhalvings = [5, 9]\n')


def applied() -> AppliedProbes:
    return AppliedProbes(synthetic_learner(SPEC, RUN, "peer"))


def apply_changes(account: AppliedProbes, table: ProbeLogs) -> None:
    added, removed = table.take_changes()
    account.apply([], removed)
    account.apply(added, [])


def state_of(counting: list[ProbeBatch]) -> bytes:
    """Return the state hash after applying exactly these batches to a fresh learner."""
    learner = synthetic_learner(SPEC, RUN, "another")
    learner.apply([ProbeRun(batch.log, batch.first, batch.clock, batch.probes) for batch in counting])
    return learner.digest()


@settings(max_examples=60, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_any_order_grouping_or_repetition_gives_the_same_state(
    history: list[Made], rng: random.Random
) -> None:
    """Deliver honest batches, forks, floods and false clocks repeatedly to nodes that apply them at random times."""
    packed = signed(history)
    hashes = set()
    for _ in range(2):
        table, account = logs(), applied()
        for _ in range(len(packed)):
            for item in rng.sample(packed, len(packed)):
                with contextlib.suppress(InvalidBatch):
                    table.offer(item)
                if rng.random() < 0.2:
                    apply_changes(account, table)
            if {batch.name for batch in table.counting()} == what_counts(packed):
                break
        apply_changes(account, table)
        hashes.add(account.learner.digest())
        assert account.probes == table.probes
    assert hashes == {state_of(list(table.counting()))}


@settings(max_examples=100, deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_resuming_from_a_checkpoint_gives_the_same_state(history: list[Made], rng: random.Random) -> None:
    packed = signed(history)
    table, account = logs(), applied()
    for item in packed[: rng.randint(0, len(packed))]:
        with contextlib.suppress(InvalidBatch):
            table.offer(item)
    apply_changes(account, table)
    saved = account.save()
    for item in packed:
        with contextlib.suppress(InvalidBatch):
            table.offer(item)
    apply_changes(account, table)

    resumed, held = applied(), list(table.batches())
    try:
        resumed.load(saved, held, {})
    except CheckpointError:
        # A fork removed batches that the checkpoint includes, and they cannot be undone without holding them.
        assert any(head.forked for head in table.heads())
        return
    added, removed = resumed.difference(table.counting(), held)
    resumed.apply(added, removed)
    assert resumed.learner.digest() == account.learner.digest()
    assert resumed.probes == account.probes


def test_omitting_any_batch_changes_the_state() -> None:
    packed = signed([Made(author, 0, 0, 1, bytes([60 + author, 3])) for author in (0, 1, 2)])
    table = logs()
    for item in packed:
        table.offer(item)
    batches = list(table.counting())
    states = {state_of(batches), *(state_of([b for b in batches if b is not left]) for left in batches)}
    assert len(states) == 1 + len(batches)


def test_own_probes_are_applied_only_once() -> None:
    """They are applied one by one and sealed as one batch. The weights do not change again when it counts."""
    account = applied()
    made = [account.take_step(b"l" * 16, number, 7) for number in range(3)]
    assert not account.exact
    before = account.learner.digest()
    batch = ProbeBatch(b"n" * 32, b"l" * 16, "me", 1, 0, 0, 7, b"".join(p.probes for p in made), None, b"")
    account.apply([batch], [])
    assert account.exact
    assert account.learner.digest() == before == state_of([batch])
    assert account.probes == 3


def test_conflicting_batch_replaces_own_uncounted_probes() -> None:
    account = applied()
    fresh = account.learner.digest()
    account.take_step(b"l" * 16, 0, 7)
    batch = ProbeBatch(b"n" * 32, b"l" * 16, "me", 1, 0, 0, 7, b"\x11\x12", None, b"")
    account.apply([batch], [])
    assert account.exact
    assert account.learner.digest() == state_of([batch]) != fresh


def test_own_probes_are_reapplied_if_the_batch_has_another_clock() -> None:
    account = applied()
    account.take_step(b"l" * 16, 0, 4)
    ours = account._ahead[0].probes
    batch = ProbeBatch(b"n" * 32, b"l" * 16, "me", 1, 0, 0, 5, ours, None, b"")
    account.apply([batch], [])
    assert account.exact
    assert account.learner.digest() == state_of([batch])


@pytest.mark.parametrize("settled", [0, 1, 2])
def test_snapshot_preserves_own_probes_that_it_does_not_cover(settled: int) -> None:
    """One own batch counts, one is sealed and one is half filled when a snapshot of some of them is adopted."""
    account = applied()
    probed = [account.take_step(b"l" * 16, number, 7).probes for number in range(3)]
    made = [ours(number, probed[number]) for number in range(2)]
    account.apply(made[:1], [])

    other, held = applied(), [ProbeBatch(b"t" * 32, b"t" * 16, "them", 1, 0, 0, 0, b"\x33", None, b"")]
    held += made[:settled]
    other.apply(held, [])
    names = {batch.log: settled_at(batch) for batch in held}
    account.begin_from(Settlement(logs=list(names.values())), names, other.state_without([]))

    probed.append(account.take_step(b"l" * 16, 3, 7).probes)
    made.append(ours(2, probed[2] + probed[3]))
    for batch in made[settled:]:  # Batches beyond the snapshot count again.
        account.apply([batch], [])
    assert account.exact
    assert account.learner.digest() == state_of([held[0], *made])


def ours(number: int, probes: bytes) -> ProbeBatch:
    """Return batch ``number`` of this node's log, in which each earlier batch has one probe."""
    previous = bytes([number - 1]) * 32 if number else None
    return ProbeBatch(bytes([number]) * 32, b"l" * 16, "me", 1, number, number, 7, probes, previous, b"")


def settled_at(batch: ProbeBatch) -> SettledLog:
    return SettledLog(
        author=batch.author,
        incarnation=batch.incarnation,
        number=batch.number + 1,
        end=batch.end,
        clock=batch.clock,
        name=batch.name,
    )


def test_influence_is_the_share_of_total_movement() -> None:
    account = applied()
    for author, byte in (("loud", 0x7F), ("quiet", 0x6F)):
        account.apply(
            [ProbeBatch(author.encode(), author.encode(), author, 1, 0, 0, 0, bytes([byte]), None, b"")], []
        )
    assert account.influence_of("loud") == pytest.approx(2 / 3)
    assert account.influence_of("quiet") == pytest.approx(1 / 3)
    assert account.influence_of("unknown") == 0
    assert account.probes_of("quiet") == 1


@pytest.mark.parametrize("damage", ["cut short", "another state", "places"])
def test_damaged_checkpoint_is_refused(damage: str) -> None:
    account = applied()
    batch = ProbeBatch(b"n" * 32, b"l" * 16, "me", 1, 0, 0, 7, b"\x11\x12", None, b"")
    account.apply([batch], [])
    saved = account.save()
    fresh = applied()
    before = fresh.learner.digest()
    held = [batch]
    match damage:
        case "cut short":
            saved = saved[:-1]
        case "another state":
            saved = saved.replace(b"one-byte-1", b"one-byte-9")
        case "places":
            held = []
    with pytest.raises(CheckpointError):
        fresh.load(saved, held, {})
    assert fresh.learner.digest() == before
