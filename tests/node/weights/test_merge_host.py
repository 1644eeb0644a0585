"""What a node contributes to merges and adopts from them when it restarts, is late or is left out."""

import dataclasses
import errno
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import torch
import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.blobs.manifests import Blob, path_of
from gossamer.gossip.blobs.store import IN_DEMAND_S, BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.host import ResultRefused
from gossamer.gossip.merge.messages import (
    Acknowledgement,
    Ballot,
    CommittedRecord,
    Contribution,
    MemberWork,
    MergeRecord,
    RosterEntry,
    SignedContribution,
)
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import genesis_hash, record_hash
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.trainer import SimTrainer
from gossamer.node.costs import Costs
from gossamer.node.estimates.write_sizes import WRITTEN_EVERY
from gossamer.node.model import stored_weights
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.state.account import Account
from gossamer.node.weights.merging.downloaded import UPDATES_MAX
from gossamer.node.weights.merging.host import ADOPTIONS_WAITING_MAX, NodeMergeHost
from gossamer.node.weights.merging.values import CACHED_SUMS_MAX, MergeValues, SumInputs
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.outer.mixing import MeasuredValues
from gossamer.training.outer.rebasing import rebase
from gossamer.training.outer.state import ModelOuterState, OuterOptimizer, OuterState, encode_state
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec, PlainOuterSpec
from tests.gossip.merge.world import peer_named
from tests.gossip.world import RUN, MemoryDisk

VALUES = 4096
LAYOUT = ParameterLayout((TensorSpan("w", 0, VALUES, (1, VALUES), "weight"),), (0, VALUES))
OURS, OTHER = peer_named(0), peer_named(1)
GENESIS = genesis_hash(RUN)


def filled(value: float) -> torch.Tensor:
    return torch.full((VALUES,), value)


class OneWeight:
    """A learner whose weights are all the same number."""

    def __init__(self, value: float) -> None:
        self.live = filled(value)
        self.layout = LAYOUT
        self.reader = None
        self.tokens, self.step, self.idle_steps = 100, 50, 0
        self.spec = SimpleNamespace(
            train=SimpleNamespace(steps=100, sampling=UNSET), outer=None, is_custom=False
        )

    def peek(self, at: slice) -> torch.Tensor:
        return self.live[at]

    def write(self, values: torch.Tensor) -> None:
        self.live.copy_(values)

    def add_change(self, change: torch.Tensor, start: int) -> None:
        self.live[start : start + len(change)] += change


class Workers:
    """A fake Compute whose training worker runs one job at a time."""

    def __init__(self) -> None:
        self.train = trio.Lock()
        self.takes_s = 0.1

    async def run(self, job, *, worker, cost_s):
        if worker == "side":
            await trio.sleep(self.takes_s)
            return job()
        async with self.train:
            await trio.sleep(self.takes_s)
            return job()


class Node:
    """A merge host with its store and learner. With ``updates``, merges exchange pseudo-gradients."""

    def __init__(
        self, value: float, *, updates: OuterOptimizer | None = None, disk: Disk | None = None
    ) -> None:
        self.store = BlobStore(disk or MemoryDisk(), quota_bytes=1 << 30)
        self.learner = OneWeight(value)
        self.workers = Workers()
        self.records = {}
        trainer = self.trainer = SimTrainer(self.learner, self.workers, Costs())
        spec = RunSpec(
            name="host", outliers="leave-out", outer=NesterovSpec() if updates else PlainOuterSpec()
        )
        outer = dataclasses.replace(RunMergeRules.of(spec).outer, optimizer=updates, points=10)
        rules = RunMergeRules(spec=spec, outer=outer, shared_init=updates is not None, points=10)
        self.values = MergeValues(trainer, rules, store=self.store, reputation=PeerReputation())
        if updates:
            self.learner.live.zero_()  # The shared initial weights.
        self.host = NodeMergeHost(
            SimpleNamespace(alive=list, local=OURS, run=RUN),
            trainer,
            None,
            store=self.store,
            fetcher=None,
            values=self.values,
            cancel_mixes=lambda: None,
            is_far_ahead=lambda peer: False,
            find=lambda digest: self.records.get(digest),
        )
        self.learner.live.fill_(value)

    def pinned_inputs(self) -> int:
        """Return the number of rounds whose inputs are still pinned."""
        return sum(owner.startswith("merge-inputs") for owner in self.store.owners())


def committed(
    parent: bytes, height: int, contribution: Contribution, result: BlobRef, updates: list[BlobRef]
) -> CommittedRecord:
    """Return a committed record with one contributor."""
    ballot = Ballot(attempt=0, proposer=OTHER)
    signed = SignedContribution(
        peer=contribution.peer,
        weight=contribution.weight,
        moved=contribution.moved,
        inputs=contribution.inputs,
        signature=bytes(64),
    )
    record = MergeRecord(
        run=RUN,
        parent=parent,
        height=height,
        point=height,
        ballot=ballot,
        contributors=[signed],
        results=[result],
        moved=[0],
        updates=updates,
        roster=[RosterEntry(peer=OTHER, last_height=height)],
        absent=[],
        participants_total=height,
    )
    acknowledgement = Acknowledgement(peer=OTHER, signature=bytes(64))
    return CommittedRecord(record=record, ballot=ballot, acknowledgements=[acknowledgement])


async def merge_without_us(node: Node, parent: bytes, height: int, global_weights: float) -> CommittedRecord:
    """Return a merge without this node's contribution, and store its result."""
    if node.host.shape.uses_updates(first=parent == GENESIS):
        update = await node.store.put(FP32.encode(filled(float(height))), volatile=True)
        result = await node.store.put(encode_state(OuterState(filled(global_weights), filled(0.0))))
        theirs = Contribution(peer=OTHER, weight=100, moved=[0], inputs=[update])
        return committed(parent, height, theirs, result, [update])
    result = await node.store.put(FP32.encode(filled(global_weights)))
    return committed(
        parent, height, Contribution(peer=OTHER, weight=100, moved=[0], inputs=[result]), result, []
    )


@pytest.mark.parametrize("recovery_failed", [False, True])
async def test_merge_is_applied_once_if_a_call_arrives_during_recovery(recovery_failed, autojump_clock):
    # The checkpoint has weights of 1 and predates the last merge, whose result is 5.
    node = Node(1.0)
    last = await merge_without_us(node, GENESIS, 1, global_weights=5.0)
    head = record_hash(last.record)
    node.host.held.recovery_failed = recovery_failed
    ours = await node.host.contributions.contribute(head, [0], Precision.USUAL)
    assert (ours is not None) == recovery_failed
    await node.host.recover(last, head)
    assert node.learner.live[0] == 5.0
    node.learner.live += 0.25
    following = await merge_without_us(node, head, 2, global_weights=3.0)
    await node.host.adopt(following, record_hash(following.record), ours is not None, due_s=None)
    assert node.learner.live[0] == 3.25


async def test_non_contributor_checks_results_against_its_live_weights(autojump_clock):
    node, references = Node(1.0), []
    node.values.partitions = dataclasses.replace(
        node.values.partitions, bounds=(0, 100, VALUES), shards=((0, 1),), _spans=((), ())
    )
    node.learner.live = torch.arange(float(VALUES))

    async def check(
        partition: int, ref: BlobRef, own: Callable[[], torch.Tensor], *, warming_up: bool
    ) -> None:
        references.append(own().values.tolist())

    node.values.check = check
    for partition in range(2):
        await node.host.sums.check_result(GENESIS, partition, None)
    assert references == [[*range(100)], [*range(100, VALUES)]]


@pytest.mark.parametrize(
    ("is_robust", "warmup_steps", "is_spared"),
    [(True, 60, True), (True, 40, False), (False, 60, False)],
)
async def test_a_new_models_weights_are_no_reference_during_its_warm_up(is_robust, warmup_steps, is_spared):
    node = Node(1.0)
    spec = node.values.rules.spec
    spec = replace(spec, optimizer=replace(spec.optimizer, warmup_steps=warmup_steps))
    node.values.rules = dataclasses.replace(node.values.rules, spec=spec, robust=is_robust)
    blob = await node.store.put(FP32.encode(filled(20.0)))
    node.values.sum = AsyncMock(return_value=SimpleNamespace(blob=blob, update=blob))
    await node.host.sums.sum_partition(GENESIS, 0, [(OTHER, blob, 100)])
    inputs = node.values.sum.call_args.args[1]
    assert (OTHER in inputs.far_ahead) is is_spared


async def test_late_contribution_leaves_nothing_pinned(autojump_clock):
    node = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.9))
    merge = await merge_without_us(node, GENESIS, 1, global_weights=0.5)
    offers = []

    async def contribute() -> None:
        offers.append(await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL))

    async with trio.open_nursery() as nursery, node.workers.train:
        nursery.start_soon(contribute)
        await trio.sleep(1.0)
        nursery.start_soon(adopt_left_out, node, merge)
        await trio.sleep(1.0)
    assert node.pinned_inputs() == 0


async def adopt_left_out(node: Node, merge: CommittedRecord) -> None:
    await node.host.adopt(merge, record_hash(merge.record), False, due_s=None)


async def restarted_at_first_merge(weights, *, has_promised=True):
    """Return a node whose checkpoint has ``weights`` and is based on the last merge, whose result is 0.5."""
    node = Node(weights, updates=OuterOptimizer(FP32, 0.7, 0.9))
    first = await merge_without_us(node, GENESIS, 1, global_weights=0.5)
    head = record_hash(first.record)
    node.host.live.resume(Account(head, first.record, [0]), open_round=head if has_promised else None)
    await node.host.recover(first, head)
    assert node.learner.live[0] == weights
    return node, head


@pytest.mark.parametrize("weights", [0.5, 0.625])
async def test_contribution_from_before_a_restart_is_not_counted_twice(weights, autojump_clock):
    node, head = await restarted_at_first_merge(weights)
    node.learner.live += 0.25
    ours = await merge_without_us(node, head, 2, global_weights=0.75)
    (contributor,) = ours.record.contributors
    ours = replace(ours, record=replace(ours.record, contributors=[replace(contributor, peer=OURS)]))
    await adopt_left_out(node, ours)
    assert node.learner.live[0] == 1.0


@pytest.mark.parametrize(
    ("has_promised", "is_closing", "progress"),
    [(True, False, 0.125), (True, True, 0.375), (False, False, 0.375)],
)
async def test_restarted_node_offers_its_checkpoint_only_to_a_round_that_had_begun(
    has_promised, is_closing, progress, autojump_clock
):
    node, head = await restarted_at_first_merge(0.625, has_promised=has_promised)
    node.learner.live += 0.25
    if is_closing:
        node.host.contributions.expect_final(head)
    ours = await node.host.contributions.contribute(head, [0], Precision.USUAL)
    assert FP32.decode(await node.store.view(ours.inputs[0]), VALUES)[0] == -progress


@pytest.mark.parametrize("is_large", [False, True])
async def test_base_of_a_checkpoint_stays_on_disk_until_its_steps_are_merged(
    is_large, monkeypatch, autojump_clock
):
    if is_large:
        monkeypatch.setattr("gossamer.node.estimates.write_sizes.LARGE_STATE_BYTES", 1)
    updates, disk = OuterOptimizer(FP32, 0.7, 0.9), SimDisk()
    node = Node(0.25, updates=updates, disk=disk)

    async def merge(height):
        head = node.host.head
        update = await node.store.put(FP32.encode(filled(-0.01 * height)), volatile=True)
        result = await node.host.sums.apply_update(head, 0, update)
        last = committed(
            head, height, Contribution(peer=OTHER, weight=1, moved=[0], inputs=[update]), result, [update]
        )
        work = [MemberWork(peer=OTHER, tokens=height, dropped=0)]
        last = replace(last, record=replace(last.record, work=work))
        node.records[record_hash(last.record)] = last
        await node.host.persist_results(last.record)
        await adopt_left_out(node, last)
        await node.host.next_adoption()
        await node.host.write_global_weights()
        return last

    for height in range(1, 4):
        await merge(height)
    account, weights = node.host.account(), float(node.learner.live[0])
    await node.host.keep_base(account)
    await node.host.checkpoint_saved()
    for height in range(4, 4 * WRITTEN_EVERY):
        last = await merge(height)
    disk.power_cut()

    again = Node(weights, updates=updates, disk=disk)
    again.records = node.records
    await again.store.load()
    again.host.live.resume(account, open_round=None)
    await again.host.recover(last, node.host.head)
    assert again.learner.live[0] - again.host.global_weights[0] == pytest.approx(0.25, abs=1e-4)
    await node.host.live.discard_progress()
    await merge(4 * WRITTEN_EVERY)
    assert not any(owner.startswith("base/") for owner in node.store.owners())


async def test_failing_deletions_do_not_block_merges(monkeypatch, autojump_clock):
    node = Node(1.0)
    parent = GENESIS
    monkeypatch.setattr(MemoryDisk, "delete", refuse)
    for height in range(1, 6):
        merge = await merge_without_us(node, parent, height, global_weights=float(height))
        await adopt_left_out(node, merge)
        parent = record_hash(merge.record)
    assert node.learner.live[0] == 5.0


async def test_late_adoption_keeps_later_accepted_results_pinned(autojump_clock):
    node = Node(1.0)
    first = await merge_without_us(node, GENESIS, 1, global_weights=1.0)
    await node.host.persist_results(first.record)
    second = await merge_without_us(node, record_hash(first.record), 2, global_weights=2.0)
    await node.host.persist_results(second.record)
    await adopt_left_out(node, first)
    assert node.store.holds(second.record.results[0])
    await adopt_left_out(node, second)
    assert not node.host._results._accepted


async def test_slow_reader_of_old_results_does_not_fill_the_store(autojump_clock):
    node = Node(1.0)
    node.store._quota_bytes = 6 * FP32.size_bytes(VALUES)
    parent, results = GENESIS, []
    for height in range(1, 12):
        merge = await merge_without_us(node, parent, height, global_weights=float(height))
        results += merge.record.results
        for ref in filter(node.store.holds, results):
            await node.store.chunk(ref, 0)
        await adopt_left_out(node, merge)
        parent = record_hash(merge.record)
    assert node.learner.live[0] == 11.0


async def refuse(*_: object) -> None:
    raise OSError(errno.EROFS, "Read-only file system")


async def test_tokens_of_missed_merges_add_to_the_next_weight(autojump_clock):
    node = Node(0.0, updates=OuterOptimizer(FP32, 0.7, 0.9))
    parent, weights = GENESIS, []
    node.learner.tokens = node.trainer.tokens = 0
    for height in (1, 2, 3):
        node.trainer.tokens += 100
        ours = await node.host.contributions.contribute(parent, [0], Precision.USUAL)
        weights.append(ours.weight)
        merge = await merge_without_us(node, parent, height, global_weights=0.0)
        await adopt_left_out(node, merge)
        parent = record_hash(merge.record)
    assert weights == [100, 200, 300]


async def test_only_the_latest_sums_of_a_round_are_cached(autojump_clock):
    """A cached sum retains all its inputs, and every failed plan adds one."""
    node = Node(1.0, updates=OuterOptimizer(UPDATE_CODECS["int8"], 0.7, 0.9))
    random, made = torch.Generator().manual_seed(0), []
    ours = torch.randn(VALUES, generator=random)
    base = ModelOuterState.initial([ours])
    for _ in range(3 * CACHED_SUMS_MAX):
        delta = 0.01 * torch.randn(VALUES, generator=random)
        blob = await node.store.put(node.values._updates.codec.encode(delta))
        inputs = SumInputs(
            partition=0,
            blobs=[(OTHER, blob, 100)],
            own=lambda: MeasuredValues.of(ours, LAYOUT.spans),
            local=OURS,
            warming_up=False,
            far_ahead=frozenset(),
        )
        made.append((await node.values.sum(base, inputs)).update)
    assert len(set(made)) == 3 * CACHED_SUMS_MAX
    remembered = node.values._sums_made[0]
    assert list(remembered) == made[-CACHED_SUMS_MAX:]
    left_out = remembered[made[-2]]
    node.values.settle(SimpleNamespace(updates=[made[-2]], contributors=[]))
    assert [*node.values._residuals[0]._committed] == [left_out]
    assert not node.values._sums_made


async def test_previous_state_is_freed_once_the_next_is_computed(autojump_clock):
    node = Node(1.0, updates=OuterOptimizer(UPDATE_CODECS["nf2"], 0.7, 0.9))
    before, made = weakref.ref(node.host.state.partition(0).global_weights), []
    await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL)
    for way in (-0.25, -0.5):
        update = await node.store.put(
            node.values.rules.outer.optimizer.codec.encode(filled(way)), volatile=True
        )
        made.append(await node.host.sums.apply_update(GENESIS, 0, update))
    theirs = Contribution(peer=OTHER, weight=100, moved=[0], inputs=[update])
    await adopt_left_out(node, committed(GENESIS, 1, theirs, made[-1], [update]))
    assert [*map(node.store.holds, made)] == [False, True]
    assert before() is not None
    assert Blob.of(await node.store.get(made[-1])).ref == made[-1]
    assert before() is None


async def test_large_merge_without_its_update_is_written_in_full(monkeypatch, autojump_clock):
    monkeypatch.setattr("gossamer.node.estimates.write_sizes.LARGE_STATE_BYTES", 1)
    disk, head = SimDisk(), GENESIS
    node = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.9), disk=disk)
    for height in (1, 2):
        merge = await merge_without_us(node, head, height, global_weights=float(height))
        node.store.pin(merge.record.updates[0], "never came")
        await node.store.release("never came")
        await adopt_left_out(node, merge)
        await node.host.write_global_weights()
        head = record_hash(merge.record)
    disk.power_cut()
    (result,) = merge.record.results
    assert Blob.of(disk.files_in("shards")[path_of(result)]).ref == result


@pytest.mark.parametrize("has_space", [True, False])
async def test_a_large_update_is_written_while_it_is_applied(has_space, monkeypatch, autojump_clock):
    monkeypatch.setattr("gossamer.node.weights.merging.retention.WRITE_AHEAD_BYTES_MIN", 1)
    disk = SimDisk(capacity_bytes=has_space << 30)
    node = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.9), disk=disk)
    update, wrong = [await node.store.put(data, volatile=True) for data in (FP32.encode(filled(0.5)), b"x")]
    node.store.pin(wrong, "test")
    assert node.store.holds(await node.host.sums.apply_update(GENESIS, 0, update))
    assert (path_of(update) in disk.files_in("shards")) == has_space
    with pytest.raises(ResultRefused):
        await node.host.sums.apply_update(GENESIS, 0, wrong)


async def test_large_model_is_encoded_without_a_snapshot_and_loses_no_step(autojump_clock, monkeypatch):
    monkeypatch.setattr("gossamer.common.size_policy.SNAPSHOT_VALUES_MAX", 0)
    node = Node(1.0, updates=OuterOptimizer(NF2(), 1.0, 0.0))
    node.trainer.copy = node.trainer.peek = None  # A call would fail.
    ours = await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL)
    node.learner.live += 0.25
    assert await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL) == ours, (
        "a second attempt gets the same contribution"
    )
    result = await node.host.sums.sum_partition(GENESIS, 0, [(OURS, ours.inputs[0], ours.weight)])
    merge = committed(GENESIS, 1, ours, result.blob, [result.update])
    await node.host.adopt(merge, record_hash(merge.record), True, due_s=None)
    assert torch.allclose(node.host.global_weights, filled(1.0))
    assert torch.allclose(node.learner.live, filled(1.25))
    assert (await node.host.next_adoption()).contributed


async def test_large_model_whose_weights_are_unavailable_is_not_counted_as_left_out(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("gossamer.common.size_policy.SNAPSHOT_VALUES_MAX", 0)
    node = Node(1.0, updates=OuterOptimizer(NF2(), 1.0, 0.0))
    node.trainer.use_weights = Mock(side_effect=WeightsUnavailable("the program is not taking steps"))
    with pytest.raises(WeightsUnavailable):
        await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL)
    await adopt_left_out(node, await merge_without_us(node, GENESIS, 1, global_weights=0.5))
    assert node.host.progress.merges_missed == 0
    assert node.learner.live[0] == 1.5


@pytest.mark.parametrize(
    ("updates", "step"),
    [(None, 50), (OuterOptimizer(FP32, 1.0, 0.0), 50), (OuterOptimizer(NF2(), 1.0, 0.0), 100)],
)
async def test_large_model_takes_a_snapshot_for_uncompressed_and_final_merges(
    autojump_clock, monkeypatch, updates, step
):
    monkeypatch.setattr("gossamer.common.size_policy.SNAPSHOT_VALUES_MAX", 0)
    node = Node(1.0, updates=updates)
    node.trainer.step = step
    await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL)
    node.learner.live += 0.25
    assert torch.equal(node.host.progress.pending[GENESIS].values, filled(1.0))


async def test_results_lost_in_a_power_cut_are_recomputed(autojump_clock):
    """A member accepts a record once the update and the previous results are on disk, without the new results."""
    updates, disk = OuterOptimizer(FP32, 0.7, 0.9), SimDisk()
    node = Node(1.0, updates=updates, disk=disk)
    parent, merges = GENESIS, []
    for height in (1, 2):
        update = await node.store.put(FP32.encode(filled(-0.5 * height)), volatile=True)
        result = await node.host.sums.apply_update(parent, 0, update)
        theirs = Contribution(peer=OTHER, weight=100, moved=[0], inputs=[update])
        merges.append(committed(parent, height, theirs, result, [update]))
        await node.host.persist_results(merges[-1].record)
        if height == 1:
            await adopt_left_out(node, merges[0])
        parent = record_hash(merges[-1].record)
    first, second = merges
    disk.power_cut()

    again = Node(0.5, updates=updates, disk=disk)
    await again.store.load()
    assert again.store.holds(first.record.results[0])
    assert not again.store.holds(second.record.results[0])
    again.records = {record_hash(first.record): first}
    await again.host.recover(second, parent)
    assert again.store.holds(second.record.results[0])
    assert again.learner.live[0] == again.host.global_weights[0] > 1.0


@pytest.mark.parametrize("merges", [1, 2, WRITTEN_EVERY, WRITTEN_EVERY + 1, 2 * WRITTEN_EVERY])
async def test_few_large_merges_are_written_but_all_are_recoverable(merges, monkeypatch, autojump_clock):
    monkeypatch.setattr("gossamer.node.estimates.write_sizes.LARGE_STATE_BYTES", 1)
    updates, disk = OuterOptimizer(FP32, 0.7, 0.9), SimDisk()
    node = Node(1.0, updates=updates, disk=disk)
    head, known, results = GENESIS, {}, []
    for height in range(1, merges + 1):
        update = await node.store.put(FP32.encode(filled(-0.5 * height)), volatile=True)
        results.append(await node.host.sums.apply_update(head, 0, update))
        theirs = Contribution(peer=OTHER, weight=100, moved=[0], inputs=[update])
        last = committed(head, height, theirs, results[-1], [update])
        await node.host.persist_results(last.record)
        await adopt_left_out(node, last)
        await node.host.write_global_weights()
        head = record_hash(last.record)
        known[head] = last
    written = [path_of(ref) in disk.files_in("shards") for ref in results]
    assert written.count(True) == 1, "only the base of the later merges is written"
    assert merges - written.index(True) <= WRITTEN_EVERY
    disk.power_cut()

    again = Node(0.5, updates=updates, disk=disk)
    await again.store.load()
    spec = replace(default_run("large"), outer=NesterovSpec(wire="fp32", rate=0.7, momentum=0.9, warmup=0.0))
    chain = SimpleNamespace(get=known.get)
    replay = stored_weights.MergeReplay(chain, again.store, spec, again.host.values.partitions)
    read = await replay.state_after(last.record, 0)
    assert torch.equal(read.global_weights, node.host.global_weights), "readable without a running node"
    again.records = known
    await again.host.recover(last, head)
    assert torch.equal(again.host.global_weights, node.host.global_weights)
    intermediate = [ref for number, ref in enumerate(results[:-1]) if number % WRITTEN_EVERY]
    assert not any(map(again.store.holds, intermediate)), "intermediate results are released"


async def test_large_result_stays_pinned_while_a_peer_fetches_it(monkeypatch, autojump_clock):
    monkeypatch.setattr("gossamer.node.estimates.write_sizes.LARGE_STATE_BYTES", 1)
    node = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.9))
    first = await merge_without_us(node, GENESIS, 1, global_weights=0.5)
    await adopt_left_out(node, first)
    await node.store.chunk(first.record.results[0], 0)
    await node.host.write_global_weights()
    second = await merge_without_us(node, record_hash(first.record), 2, global_weights=0.75)
    await adopt_left_out(node, second)
    await node.host.write_global_weights()
    assert node.store.holds(first.record.results[0])


async def test_replay_waits_for_slow_reports(autojump_clock):
    node, head = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.9)), GENESIS
    for height in range(1, ADOPTIONS_WAITING_MAX + 2):
        merge = await merge_without_us(node, head, height, global_weights=1.0)
        head = record_hash(merge.record)
        with trio.move_on_after(60) as waited:
            await adopt_left_out(node, merge)
        assert waited.cancelled_caught == (height > ADOPTIONS_WAITING_MAX)
    assert (await node.host.next_adoption()).record.height == 1
    await adopt_left_out(node, merge)
    assert node.host.head == head


@pytest.mark.parametrize("is_included", [True, False])
async def test_accepting_a_merge_prepares_the_change_that_adopting_it_makes(is_included, autojump_clock):
    node, changes = Node(1.0, updates=OuterOptimizer(NF2(), 0.5, 0.0)), {}

    def prepare(change):
        ((_, global_weights, base),) = change.blocks
        rebase(changes.setdefault(change.merge, filled(0.0)), global_weights, base)

    node.trainer._limit, node.trainer.prepare = 100, prepare
    ours = await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL)
    result = await node.host.sums.sum_partition(GENESIS, 0, [(OURS, ours.inputs[0], ours.weight)])
    merge = committed(GENESIS, 1, ours, result.blob, [result.update])
    contributors = merge.record.contributors
    contributors.append(
        msgspec.structs.replace(contributors[0] if is_included else contributors.pop(), peer=OTHER)
    )
    await node.host.persist_results(merge.record)
    assert torch.equal(node.learner.live, filled(1.0))
    await node.host.adopt(merge, record_hash(merge.record), is_included, due_s=None)
    node.trainer.process.end_step()
    torch.testing.assert_close(
        changes, {record_hash(merge.record): node.learner.live - 1} if is_included else {}
    )


async def test_a_contribution_is_not_subtracted_from_weights_that_were_reset_since(autojump_clock):
    node = Node(1.0, updates=OuterOptimizer(NF2(), 0.5, 0.0))
    ours = await node.host.contributions.contribute(GENESIS, [0], Precision.USUAL)
    result = await node.host.sums.sum_partition(GENESIS, 0, [(OURS, ours.inputs[0], ours.weight)])
    merge = committed(GENESIS, 1, ours, result.blob, [result.update])
    await node.host.live.discard_progress()
    await node.host.adopt(merge, record_hash(merge.record), True, due_s=None)
    assert torch.equal(node.learner.live, node.host.global_weights)


async def merge_once(node, height):
    update = await node.store.put(FP32.encode(filled(-0.01 * height)))
    result = await node.host.sums.apply_update(node.host.head, 0, update)
    theirs = Contribution(peer=OTHER, weight=100, moved=[0], inputs=[update])
    merge = committed(node.host.head, height, theirs, result, [update])
    await adopt_left_out(node, merge)
    await node.host.next_adoption()
    return merge.record


async def test_an_old_result_stays_only_while_it_is_read_even_in_a_crowded_store(autojump_clock):
    node = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.9))
    node.store.has_spare_capacity = lambda: False
    (wanted,) = (await merge_once(node, 1)).results
    for height in range(2, 12):
        await node.store.chunk(wanted, 0)
        await merge_once(node, height)
    await trio.sleep(20)
    assert node.host.blobs.serves_catch_up(interval_s=300)
    await trio.sleep(IN_DEMAND_S)
    await merge_once(node, 12)
    assert not node.store.holds(wanted)
    assert not node.host.blobs.serves_catch_up(interval_s=300)


async def test_a_downloaded_partition_follows_the_updates_and_is_seldom_written(autojump_clock):
    updates, disk = OuterOptimizer(FP32, 0.7, 0.9), SimDisk()
    holder, reader = Node(1.0, updates=updates), Node(1.0, updates=updates, disk=disk)
    records = [await merge_once(holder, 1)]
    downloaded = reader.host.downloaded
    await downloaded.keep(0, await reader.store.put(await holder.store.get(records[0].results[0])))
    for height in range(2, UPDATES_MAX + 3):
        records.append(await merge_once(holder, height))
        update = await reader.store.put(await holder.store.get(records[-1].updates[0]))
        await downloaded.advance(0, records[-2], update, records[-1].results[0])
    assert set(disk.files_in("shards")) == {path_of(records[-2].results[0]), path_of(update)}
    assert downloaded.holds(records[-1].results[0])
    with pytest.raises(ResultRefused):
        await downloaded.advance(0, records[-1], update, records[0].results[0])
    await downloaded.written()
    assert reader.store.owners(), "an earlier merge was written, so the download goes on"
    downloaded.adopted()
    await downloaded.written()
    assert reader.store.statistics().blobs == 0


@pytest.mark.parametrize("has_kernels", [True, False])
async def test_rule_without_momentum_holds_only_the_same_weights(has_kernels, monkeypatch, autojump_clock):
    if not has_kernels:
        monkeypatch.setattr("gossamer.training.kernels._library", None)
    states = []
    for keeps_momentum in (True, False):
        node = Node(1.0, updates=OuterOptimizer(FP32, 0.7, 0.0, keeps_momentum=keeps_momentum))
        for height in (1, 2):
            await merge_once(node, height)
        states.append(node.host.state.partition(0))
    with_momentum, without = states
    assert without.momentum is None
    assert without.global_weights.untyped_storage().nbytes() == 4 * VALUES
    assert torch.equal(without.global_weights, with_momentum.global_weights)
