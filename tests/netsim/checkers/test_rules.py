"""Unit tests for the checkers' hooks and rules, without a running world."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest
import torch
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.limits import Limits
from gossamer.common.size_policy import UNSCALED
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import AcceptedRecord, Ballot, CommittedRecord, MergeRecord, RosterEntry
from gossamer.gossip.merge.paxos.acceptor import AcceptorState
from gossamer.gossip.merge.rules.record import genesis_hash, record_hash
from gossamer.gossip.merge.rules.weighting import capped_weights
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.base import FAILURES_MAX, BaseChecker, MachineView, WorldView
from gossamer.netsim.checkers.contributions import average, blob_ref_of
from gossamer.netsim.checkers.order import Agreement, Monotonic
from gossamer.netsim.checkers.swarm import FinalAgreement
from gossamer.netsim.world.disk import SimDisk
from gossamer.training.outer.averaging import weighted_average
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.netsim.checked_world import SPEC

RUN = bytes(32)
REF = BlobRef(root=bytes(32), size=4)
FAILURE = tuple[str, str, int | None]


class PassiveChecker(BaseChecker):
    """A checker with no checks of its own."""

    name = "passive"


class Part:
    """A component whose methods are observed."""

    def double(self, number: int) -> int:
        if number < 0:
            raise ValueError("negative")
        return 2 * number

    async def wait(self, number: int) -> int:
        return self.double(number)


@pytest.fixture
def failures() -> list[FAILURE]:
    return []


def world_of(machines: int) -> WorldView:
    made = [
        SimpleNamespace(
            number=number,
            identity=CheapSigner(peer_named(number)),
            disk=SimDisk(),
            weights_node=None,
            honest=True,
        )
        for number in range(machines)
    ]
    return cast(
        WorldView, SimpleNamespace(machines=made, spec=SPEC, scale=UNSCALED, fault_free_since_s=None, core=())
    )


@pytest.fixture
def passive(failures: list[FAILURE]) -> PassiveChecker:
    return PassiveChecker(world_of(2), lambda *failure: failures.append(failure))


# --- hooks --------------------------------------------------------------------------------------------------------


async def test_hooks_observe_calls_without_changing_them(passive: PassiveChecker) -> None:
    seen: list[Any] = []
    part = Part()
    passive.hook(part.double).before(lambda number: (seen.append(number), seen.append)[1])
    passive.hook(part.wait).after(lambda result, number: seen.append((result, number)))
    assert part.double(4) == 8
    assert seen == [4, 8]
    assert await part.wait(5) == 10
    assert seen == [4, 8, 5, 10, (10, 5)]


async def test_exceptions_of_the_observed_method_propagate(
    passive: PassiveChecker, failures: list[FAILURE]
) -> None:
    seen: list[Any] = []
    part = Part()
    passive.hook(part.double).after(lambda result, number: seen.append(result))
    passive.hook(part.wait).before(lambda number: seen.append, raised=lambda error: seen.append(str(error)))
    with pytest.raises(ValueError, match="negative"):
        part.double(-1)
    with pytest.raises(ValueError, match="negative"):
        await part.wait(-1)
    assert seen == ["negative"]
    assert failures == []


async def test_checker_bug_is_reported_and_not_raised(
    passive: PassiveChecker, failures: list[FAILURE]
) -> None:
    part = Part()
    passive.hook(part.double).after(lambda result, number: 1 // 0)
    passive.hook(part.wait).before(lambda: None)
    assert part.double(4) == 8
    assert await part.wait(4) == 8
    assert [checker for checker, _, _ in failures] == ["passive", "passive"]
    assert "ZeroDivisionError" in failures[0][1]
    assert "TypeError" in failures[1][1]


def test_failures_are_deduplicated_and_capped(passive: PassiveChecker, failures: list[FAILURE]) -> None:
    passive.fail("broken", 1)
    passive.fail("broken", 1)
    passive.fail("broken", 0)
    assert failures == [("passive", "broken", 1), ("passive", "broken", 0)]
    for number in range(100):
        passive.fail(f"broken {number}")
    assert len(failures) == FAILURES_MAX


# --- averages -----------------------------------------------------------------------------------------------------

WEIGHTED = st.lists(
    st.tuples(
        st.lists(st.floats(-1e3, 1e3, width=32), min_size=3, max_size=3),
        st.integers(1, 1 << 40),
    ),
    min_size=1,
    max_size=9,
)


@given(WEIGHTED)
def test_reference_average_matches_production_bit_for_bit(inputs: list[tuple[list[float], int]]) -> None:
    values = [np.array(numbers, np.float32) for numbers, _ in inputs]
    weights = [weight for _, weight in inputs]
    tensors = [torch.from_numpy(one) for one in values]
    theirs = weighted_average(list(zip(tensors, capped_weights(weights), strict=True)))
    assert average(values, weights).tobytes() == theirs.numpy().tobytes()


def test_weights_are_capped_at_twice_the_median() -> None:
    values = [np.array([number], np.float32) for number in (0.0, 0.0, 1.0)]
    assert average(values, [1, 1, 1_000_000]) == pytest.approx(2 / 4)


# --- agreement at the end -----------------------------------------------------------------------------------------


class StubMode:
    """A stub mode with only a head."""

    def __init__(self) -> None:
        self.merger: Any = SimpleNamespace(head=b"", head_height=0)
        self.merge_host: Any = SimpleNamespace(global_weights=None)
        self.pace: Any = SimpleNamespace(status=lambda: None)
        self.merges: Any = SimpleNamespace(last_s=None)


@pytest.mark.parametrize(
    ("all_take", "only_one_takes", "what"),
    [
        ({30: 1, 60: 2, 90: 3}, {}, None),
        ({30: 1, 60: 2}, {95: 3}, None),
        ({30: 1}, {60: 2}, "has not agreed for 41 s"),
        ({10: 1}, {20: 2, 30: 3, 40: 4, 50: 5}, "does not agree after 3 merges"),
        ({}, {0: 1}, "at any time"),
    ],
    ids=["together", "one merge in flight", "stuck near the end", "stuck early", "never"],
)
def test_core_must_stay_converged_until_the_end(
    all_take: dict[int, int], only_one_takes: dict[int, int], what: str | None, failures: list[FAILURE]
) -> None:
    world: Any = world_of(3)
    world.spec = SPEC
    modes = [StubMode() for _ in world.machines]
    for machine, mode in zip(world.machines, modes, strict=True):
        machine.weights_node = SimpleNamespace(mode=mode)
    checker = FinalAgreement(world, lambda *failure: failures.append(failure), healing_s_max=0.0)
    world.core = (0, 1, 2)
    for now_s in range(101):
        for merges, takers in ((all_take, modes), (only_one_takes, modes[:1])):
            for mode in takers if now_s in merges else ():
                mode.merger.head, mode.merger.head_height = bytes([merges[now_s]]), merges[now_s]
        checker.sample(now_s)
    checker.finished(100)
    assert bool(failures) == bool(what)
    assert what is None or what in failures[0][1]


def test_frequent_merges_leave_time_to_repair_a_fork_from_before_the_phase(failures):
    world = world_of(2)
    world.core = (0, 1)
    for machine in world.machines:
        machine.weights_node = SimpleNamespace(mode=StubMode())
    checker = FinalAgreement(world, lambda *failure: failures.append(failure), healing_s_max=0.0)
    merger = world.machines[0].weights_node.mode.merger
    for now_s in range(91):
        assert not failures
        merger.head, merger.head_height = b"apart", now_s // 5
        checker.sample(now_s)
    assert failures


class StubChain:
    def add(self, committed: CommittedRecord) -> None:
        pass


@pytest.mark.parametrize("is_earlier", [True, False])
def test_the_core_may_catch_up_with_merges_from_before_the_phase(
    is_earlier: bool, failures: list[FAILURE]
) -> None:
    world: Any = world_of(3)
    world.spec = SPEC
    world.core = ()
    checker = FinalAgreement(world, lambda *failure: failures.append(failure), healing_s_max=0.0)
    modes = [StubMode() for _ in world.machines]
    for machine, mode in zip(world.machines, modes, strict=True):
        mode.merger.chain = StubChain()
        machine.weights_node = SimpleNamespace(mode=mode)
        checker.attach(machine, machine.weights_node)
    committed = record_of(voters=range(3), parent=bytes(32), height=9)
    if is_earlier:
        modes[2].merger.chain.add(committed)
    world.core = (0, 1)
    checker.sample(0)
    modes[0].merger.chain.add(committed)
    modes[0].merger.head = b"ahead"
    modes[0].merger.head_height = 9
    checker.sample(1)
    assert bool(failures) is not is_earlier


# --- agreement ----------------------------------------------------------------------------------------------------


def record_of(
    *, voters: range, parent: bytes, height: int, absent: tuple[int, ...] = (), attempt: int = 0
) -> CommittedRecord:
    """Build a committed record. Only its electorate and its distinctness from other records matter."""
    ballot = Ballot(attempt=attempt, proposer=peer_named(attempt))
    record = MergeRecord(
        run=RUN,
        parent=parent,
        height=height,
        point=1,
        ballot=ballot,
        contributors=[],
        results=[REF],
        moved=[0],
        updates=[],
        roster=[RosterEntry(peer=peer_named(number), last_height=height) for number in voters],
        absent=[peer_named(number) for number in absent],
        participants_total=100 * height + attempt,
    )
    return CommittedRecord(record=record, ballot=ballot, acknowledgements=[])


@pytest.fixture
def agreement(failures: list[FAILURE]) -> Agreement:
    return Agreement(world_of(6), lambda *failure: failures.append(failure))


async def see(agreement: Agreement, *committed: CommittedRecord) -> None:
    """Add the records to a new chain that ``agreement`` observes."""
    chain = MergeChain(SimDisk(), run=RUN, limits=Limits())
    agreement.hook(chain.follow).after(lambda _, name: agreement._check_committed(chain, name))
    for one in committed:
        await chain.add(one)


async def test_same_record_may_be_committed_by_many_members(
    agreement: Agreement, failures: list[FAILURE]
) -> None:
    first = record_of(voters=range(4), parent=genesis_hash(RUN), height=1)
    await see(agreement, first)
    await see(agreement, first)
    assert failures == []


@pytest.mark.parametrize("later_first", [False, True])
@pytest.mark.parametrize(
    ("absent", "other_absent", "allowed"),
    [
        ((), (), False),
        ((0,), (), False),
        ((0, 1), (2, 3, 4, 5), True),
        ((0, 1), (4, 5), True),
        ((0, 1), (0,), False),
        ((0, 1, 2), (3, 4, 5), True),
        ((0, 1), (0, 1, 2, 3), True),
        ((0, 1, 2, 3), (0, 1), False),
        ((0, 1), (0, 1, 2), False),
    ],
)
async def test_two_records_in_a_round_need_disjoint_quorums_or_an_abandoned_record(
    agreement: Agreement,
    failures: list[FAILURE],
    absent: tuple[int, ...],
    other_absent: tuple[int, ...],
    allowed: bool,
    later_first: bool,
) -> None:
    root = record_of(voters=range(6), parent=genesis_hash(RUN), height=1)
    parent = record_hash(root.record)
    one = record_of(voters=range(6), parent=parent, height=2, absent=absent)
    other = record_of(voters=range(6), parent=parent, height=2, absent=other_absent, attempt=1)
    for seen in (other, one) if later_first else (one, other):
        await see(agreement, root, seen)
    assert (failures == []) == allowed


async def test_genesis_record_defines_its_own_electorate(
    agreement: Agreement, failures: list[FAILURE]
) -> None:
    genesis = genesis_hash(RUN)
    await see(agreement, record_of(voters=range(3), parent=genesis, height=1))
    await see(agreement, record_of(voters=range(3, 6), parent=genesis, height=1, attempt=1))
    assert failures == []
    await see(agreement, record_of(voters=range(4), parent=genesis, height=1, attempt=2))
    assert [checker for checker, _, _ in failures] == ["agreement"]


async def test_founder_may_continue_alone_only_with_a_later_ballot(
    agreement: Agreement, failures: list[FAILURE]
) -> None:
    genesis = genesis_hash(RUN)
    await see(agreement, record_of(voters=range(2), parent=genesis, height=1, attempt=1))
    await see(agreement, record_of(voters=range(1), parent=genesis, height=1, attempt=2))
    assert failures == []
    await see(agreement, record_of(voters=range(1, 2), parent=genesis, height=1, attempt=0))
    assert [checker for checker, _, _ in failures] == ["agreement"]


def vote(attempt: int | None, accepted: int | None = None) -> AcceptorState:
    """Build an acceptor state from the attempt numbers of its promised and accepted ballots."""
    record = record_of(voters=range(3), parent=RUN, height=1).record

    def ballot(number: int) -> Ballot:
        return Ballot(attempt=number, proposer=peer_named(0))

    return AcceptorState(
        parent=RUN,
        promised=None if attempt is None else ballot(attempt),
        accepted=None if accepted is None else AcceptedRecord(ballot=ballot(accepted), record=record),
    )


@pytest.mark.parametrize(
    ("votes", "valid"),
    [
        ([vote(0), vote(0), vote(3)], True),
        ([vote(0), vote(1, 1), vote(2, 1), vote(2, 2)], True),
        ([vote(3), vote(2)], False),
        ([vote(1, 1), vote(2)], False),
        ([vote(1, 1), vote(2, 0)], False),
        ([vote(1), vote(None)], False),
    ],
)
async def test_acceptor_state_never_goes_back(
    agreement: Agreement, failures: list[FAILURE], votes: list[AcceptorState], valid: bool
) -> None:
    machine: MachineView = agreement.world.machines[1]
    await machine.disk.write_atomic(f"shards/{REF.root.hex()}-{REF.size}", b"sum", sync=True)
    for one in votes:
        agreement._check_vote(machine, RUN, one)
    assert (failures == []) == valid


async def test_acceptor_state_is_tracked_per_round_and_member(
    agreement: Agreement, failures: list[FAILURE]
) -> None:
    machines = agreement.world.machines
    agreement._check_vote(machines[0], RUN, vote(3))
    agreement._check_vote(machines[1], RUN, vote(2))
    agreement._check_vote(machines[0], b"x" * 32, vote(0))
    assert failures == []


@pytest.mark.parametrize(
    ("is_replaced", "later_s", "valid"), [(True, 1, False), (True, 600, True), (False, 600, False)]
)
async def test_only_a_replaced_vote_expires(agreement, failures, is_replaced, later_s, valid, autojump_clock):
    machine = agreement.world.machines[0]
    agreement._check_vote(machine, RUN, vote(3))
    if is_replaced:
        agreement._check_vote(machine, b"x" * 32, vote(0))
    await trio.sleep(later_s)
    agreement._check_vote(machine, RUN, vote(0))
    assert (failures == []) == valid


async def test_unsynced_promise_is_a_failure(agreement: Agreement, failures: list[FAILURE]) -> None:
    machine = agreement.world.machines[0]
    await machine.disk.write_atomic("merges/promise", b"word", sync=False)
    agreement._check_vote(machine, RUN, vote(0))
    assert [checker for checker, _, _ in failures] == ["agreement"]


@pytest.mark.parametrize("sync", [None, False, True])
async def test_accepting_requires_durable_results(
    agreement: Agreement, failures: list[FAILURE], sync: bool | None
) -> None:
    machine = agreement.world.machines[1]
    if sync is not None:
        await machine.disk.write_atomic(f"shards/{REF.root.hex()}-{REF.size}", b"sum", sync=sync)
    agreement._check_vote(machine, RUN, vote(1, 1))
    assert [checker for checker, _, _ in failures] == ([] if sync else ["agreement"])


@pytest.mark.parametrize("sync", [False, True])
async def test_durable_update_can_replace_durable_results(
    agreement: Agreement, failures: list[FAILURE], sync: bool
) -> None:
    machine = agreement.world.machines[1]
    update = BlobRef(root=bytes(32), size=7)
    await machine.disk.write_atomic(f"shards/{update.root.hex()}-{update.size}", b"update", sync=sync)
    state = vote(1, 1)
    assert state.accepted is not None
    accepted = msgspec.structs.replace(
        state.accepted, record=msgspec.structs.replace(state.accepted.record, updates=[update])
    )
    agreement._check_vote(machine, RUN, msgspec.structs.replace(state, accepted=accepted))
    assert [checker for checker, _, _ in failures] == ([] if sync else ["agreement"])


# --- blob references ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 1 << 20, (1 << 20) + 1])
async def test_blob_references_match_the_store(size: int, autojump_clock: object) -> None:
    data = bytes(size)
    assert blob_ref_of(data) == (await manifest_of(data))[0]


@pytest.mark.parametrize("has_returned", [True, False])
def test_merge_points_may_fall_to_the_first_merge_after_a_return_to_genesis(failures, has_returned) -> None:
    checker, node = Monotonic(world := world_of(1), lambda *failure: failures.append(failure)), Mock()
    checker._incarnations[0], checker._may_be_rewound = 0, lambda _: False
    node.mode.trainer.step = node.mode.merger.head_participants = node.contact.registers.incarnation = 1
    node.mode.schedule.is_final.return_value = False
    for points in (5, 1):
        node.mode.schedule.points_passed = points
        checker.ended(world.machines[0], node, "stopped")
        if has_returned:
            checker._note_yield(0, [])
    assert bool(failures) != has_returned
