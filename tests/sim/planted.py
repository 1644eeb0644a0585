"""Planted bugs: context managers that each replace one part of the product with a defective version.

The product has no switches for these bugs. Each is a plausible mistake, or one that a similar system has
made. If a second check would reject the bad result before it does harm, that check is disabled too, because
the checkers are what is being tested.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest.mock import patch

import trio
from blake3 import blake3

from gossamer.common.cbor import decode
from gossamer.gossip import reputation
from gossamer.gossip.blobs.download import BlobDownload
from gossamer.gossip.blobs.messages import Manifest
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.anti_entropy import AntiEntropy
from gossamer.gossip.membership.envelopes import OfferResult, register_key
from gossamer.gossip.membership.members import MemberTable
from gossamer.gossip.membership.messages import PACKED_REGISTER_BYTES_MAX, Heartbeat, SignedRegister
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.merge.history.non_voters import NonVoters
from gossamer.gossip.merge.messages import AcceptedRecord, Ballot, MergeRecord, Nack, PartitionResult
from gossamer.gossip.merge.paxos import proposer
from gossamer.gossip.merge.paxos.acceptor import AcceptorState
from gossamer.gossip.merge.paxos.departures import Departures
from gossamer.gossip.merge.paxos.effects import ProposerEffect
from gossamer.gossip.merge.paxos.proposer import Proposal
from gossamer.gossip.merge.rounds import combiner
from gossamer.gossip.merge.rounds import member as merge_member
from gossamer.gossip.merge.rounds.attendance import Attendance
from gossamer.gossip.merge.rounds.member import MergeMember
from gossamer.gossip.merge.rules import combination, fork_choice, validation, weighting, work
from gossamer.gossip.merge.rules import record as merge_record
from gossamer.gossip.merge.rules.record import MergeRound
from gossamer.gossip.messages import BlobRef
from gossamer.node.state import persistent_state
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.weights.branches.host import NodeBranchHost
from gossamer.node.weights.merging import adoption
from gossamer.node.weights.merging import values as merge_values
from gossamer.node.weights.merging.contributions import Contributions
from gossamer.node.weights.merging.host import Adoption, NodeMergeHost
from gossamer.node.weights.merging.live_weights import LiveWeights
from gossamer.node.weights.merging.sums import PartitionSums
from gossamer.node.weights.merging.values import MergeValues
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs import plain
from gossamer.training.outer.mixing import MeasuredValues
from gossamer.training.outer.partition_sums import ErrorFeedbackResidual
from gossamer.training.outer.rebasing import materialize

Plant = Callable[[], contextlib.AbstractContextManager[object]]


class _Unsynced:
    """A disk whose writes are never synced."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    async def write_atomic(self, path: str, data: bytes, *, sync: bool = True) -> None:
        await self._disk.write_atomic(path, data, sync=False)


def hash_check_skipped() -> contextlib.AbstractContextManager[object]:
    """A download accepts any bytes without verifying their hash."""

    def accept_chunk(job: BlobDownload, index: int, giver: PeerId) -> None:
        job.chunks[index] = chunk = job.chunk_buffer(index)
        job.hashes = job.hashes or [blake3(chunk).digest()]
        job.missing -= 1

    def accept_manifest(job: BlobDownload, manifest: Manifest) -> None:
        job.hashes = manifest.chunks

    return patch.multiple(BlobDownload, accept_chunk=accept_chunk, accept_manifest=accept_manifest)


def old_registers_accepted() -> contextlib.AbstractContextManager[object]:
    """The most recently received register is treated as the newest, whatever its version."""
    original = RegisterTable.offer

    def offer(table: RegisterTable, packed: bytes, now_s: float) -> OfferResult:
        verdict = original(table, packed, now_s)
        register = decode(packed, SignedRegister, bytes_max=PACKED_REGISTER_BYTES_MAX)
        if verdict is OfferResult.KNOWN and register.author != table._signer.peer:
            del table._entries[register_key(PeerId(register.author), register.kind)]
            return original(table, packed, now_s)
        return verdict

    return patch.object(RegisterTable, "offer", offer)


def state_not_synced() -> contextlib.AbstractContextManager[object]:
    """A node starts an incarnation whose number a power cut can roll back."""
    unsynced = dataclasses.replace(persistent_state.STATE_FILE, sync=False)
    return patch.object(persistent_state, "STATE_FILE", unsynced)


def promise_not_synced() -> contextlib.AbstractContextManager[object]:
    """An acceptor sends its promise before the promise is durable."""
    original = MergeMember.write

    async def write(member: MergeMember, link: MergeRound, state: AcceptorState) -> None:
        with patch.object(member, "_disk", _Unsynced(member._disk)):
            await original(member, link, state)

    return patch.object(MergeMember, "write", write)


def results_not_synced() -> contextlib.AbstractContextManager[object]:
    """An acceptor accepts a merge record whose results a power cut can erase."""

    async def secure(host: NodeMergeHost, record: MergeRecord) -> None:
        host.pin_results(record)

    return patch.object(NodeMergeHost, "persist_results", secure)


@contextlib.contextmanager
def nan_check_gone() -> Iterator[None]:
    """Values from peers are not checked for NaNs or excessive norms."""

    with (
        patch.object(plain, "check_finite", lambda _: None),
        patch.object(MeasuredValues, "check_moments", lambda *_, **__: None),
        patch("gossamer.node.trainer.handle.check_values"),
        patch("gossamer.netsim.learners.quadratic._checked", lambda values, _: values.numpy()),
    ):
        yield


@contextlib.contextmanager
def merge_set_unsorted() -> Iterator[None]:
    """Contributions are summed in arrival order."""
    original = Proposal._end_call

    def end_call(proposal: Proposal) -> list[ProposerEffect]:
        if proposal._promises.accepted:
            return original(proposal)
        return proposal._plan(list(proposal._offers.values()))

    with (
        patch.object(Proposal, "_end_call", end_call),
        patch.object(merge_record, "check_ascending", lambda *_: None),
        patch.object(validation, "check_ascending", lambda *_: None),
    ):
        yield


def task_leaked() -> contextlib.AbstractContextManager[object]:
    """An anti-entropy task keeps running after its reconciliation has finished."""
    original = AntiEntropy._sync

    async def sync_forever(sync: AntiEntropy, peer: PeerId) -> None:
        await original(sync, peer)
        await trio.sleep_forever()

    return patch.object(AntiEntropy, "_sync", sync_forever)


def closed_stream_kept() -> contextlib.AbstractContextManager[object]:
    """A stream that both ends have closed still occupies a slot in its connection."""

    def close(stream: FlowStream) -> None:
        if not (stream._closed or stream._broken or stream._eof_sent):
            stream._eof_sent = True
            stream._sink.send_eof(stream)
        stream._closed = True

    return patch.object(FlowStream, "close", close)


def member_forgotten() -> contextlib.AbstractContextManager[object]:
    """Each new member evicts the oldest entry from the member table."""
    original = MemberTable.record_heartbeat

    def heard(table: MemberTable, peer: PeerId, heartbeat: Heartbeat, now_s: float, *, sent_s: float) -> None:
        original(table, peer, heartbeat, now_s, sent_s=sent_s)
        if len(table._entries) > 2:
            table.forget(next(iter(table._entries)))

    return patch.object(MemberTable, "record_heartbeat", heard)


def duplicate_counted() -> contextlib.AbstractContextManager[object]:
    """The first contribution enters the sum a second time."""
    original = PartitionSums.sum_partition

    async def sum_partition(
        host: PartitionSums,
        parent: bytes,
        partition: int,
        inputs: Sequence[tuple[PeerId, BlobRef, int]],
        trust,
    ) -> PartitionResult:
        return await original(host, parent, partition, [*inputs, *inputs[:1]])

    return patch.object(PartitionSums, "sum_partition", sum_partition)


def weights_not_capped() -> contextlib.AbstractContextManager[object]:
    """A member's claimed weight in a merge is used without a cap."""
    return patch.object(weighting, "capped_weights", lambda weights, newcomers, **_: list(weights))


def nothing_contributed() -> contextlib.AbstractContextManager[object]:
    """In merges of pseudo-gradients, every member contributes zeros."""
    encode = merge_values.encode_difference
    return patch.object(
        merge_values,
        "encode_difference",
        lambda codec, _, own, accumulator: encode(codec, own, own, accumulator),
    )


def residual_dropped() -> contextlib.AbstractContextManager[object]:
    """The error-feedback residual of one sum is never added to the next."""
    return patch.object(ErrorFeedbackResidual, "add", lambda debt, made: None)


@contextlib.contextmanager
def quorum_of_half() -> Iterator[None]:
    """Half of the electorate counts as a quorum."""

    def half(members: Sequence[PeerId]) -> int:
        return max(1, len(members) // 2)

    with (
        patch.object(merge_record, "quorum", half),
        patch.object(validation, "quorum", half),
        patch.object(proposer, "quorum", half),
    ):
        yield


def promise_ignored() -> contextlib.AbstractContextManager[object]:
    """An acceptor promises every ballot, even one below its current promise."""

    def promise(
        state: AcceptorState, ballot: Ballot, point: int
    ) -> tuple[AcceptorState, AcceptedRecord | Nack | None]:
        return AcceptorState(
            parent=state.parent, promised=ballot, accepted=state.accepted, point=point
        ), state.accepted

    return patch.object(merge_member, "promise", promise)


def acceptance_forgotten() -> contextlib.AbstractContextManager[object]:
    """An acceptor that promises a new ballot forgets the merge record that it accepted earlier."""

    def promise(
        state: AcceptorState, ballot: Ballot, point: int
    ) -> tuple[AcceptorState, AcceptedRecord | Nack | None]:
        if state.promised is not None and ballot < state.promised:
            return state, Nack(ballot=state.promised)
        return AcceptorState(parent=state.parent, promised=ballot, point=point), None

    return patch.object(merge_member, "promise", promise)


def contribution_subtracted_twice() -> contextlib.AbstractContextManager[object]:
    """A merge subtracts a node's own contribution from its live weights twice."""
    original = MergeValues.merged_part
    return patch.object(MergeValues, "merged_part", lambda *args: 2 * materialize(original(*args)))


def resumption_disabled() -> contextlib.AbstractContextManager[object]:
    """A start replaces the weights of a checkpoint that is older than the last merge."""
    return patch.object(LiveWeights, "_with_state", lambda _, base: _without_state(base))


async def _without_state(base: adoption.Base) -> adoption.Base:
    return dataclasses.replace(base, state=None)


def dead_contribution_counted_twice() -> contextlib.AbstractContextManager[object]:
    """A start keeps all progress of its checkpoint, although an earlier process has had some of it merged."""
    original = adoption.MovePlanner.plan

    def plan(planner: adoption.MovePlanner, *args: Any, **keys: Any) -> list[adoption.ShardMove]:
        moves = original(planner, *args, **keys)
        return (
            moves if planner.is_last_adopted else [adoption.ShardMove(False, each.merged) for each in moves]
        )

    return patch.object(adoption.MovePlanner, "plan", plan)


def dead_trainers_contribution_subtracted() -> contextlib.AbstractContextManager[object]:
    """A merge subtracts a contribution from the weights of a new trainer, which never contained it."""
    original = LiveWeights._start_trainer

    def start_trainer(live: LiveWeights, *args: Any) -> None:
        pending = dict(live.progress.pending)
        original(live, *args)
        for parent, contribution in pending.items():
            live.progress.offer(parent, contribution)

    return patch.object(LiveWeights, "_start_trainer", start_trainer)


def live_weights_left_behind() -> contextlib.AbstractContextManager[object]:
    """A node adopts new global weights without rebasing its live weights."""
    original = NodeMergeHost.take

    async def take(host: NodeMergeHost, *args: Any, rebase: bool, due_s: float | None) -> None:
        await original(host, *args, rebase=False, due_s=due_s)

    return patch.object(NodeMergeHost, "take", take)


def progress_dropped() -> contextlib.AbstractContextManager[object]:
    """A node counts the steps that it took during a merge as merged."""
    original = NodeMergeHost.adopted

    def adopted(host: NodeMergeHost, adoption: Adoption) -> None:
        host.progress.resume(None, None)
        original(host, adoption)

    return patch.object(NodeMergeHost, "adopted", adopted)


def member_never_planned() -> contextlib.AbstractContextManager[object]:
    """One member never has a contribution to offer."""
    original, hosts = Contributions.contribute, set()

    async def contribute(host: Contributions, *args: Any, **keys: Any) -> Any:
        hosts.add(host._local)
        return None if len(hosts) > 1 and host._local == max(hosts) else await original(host, *args, **keys)

    return patch.object(Contributions, "contribute", contribute)


def old_checkpoints_deleted_first() -> contextlib.AbstractContextManager[object]:
    """Old checkpoints are deleted before the new one is written."""
    original = Checkpoints.save

    async def save(checkpoints: Checkpoints, step: int, state: bytes, *others: Any) -> str:
        for old in await checkpoints._generations():
            await checkpoints._disk.delete(old)
        return await original(checkpoints, step, state, *others)

    return patch.object(Checkpoints, "save", save)


def honest_peer_banned() -> contextlib.AbstractContextManager[object]:
    """A peer that stalls or disconnects during a transfer is banned as hostile."""
    return patch.object(reputation, "COSTS", {**reputation.COSTS, "stall": 100.0, "broken": 100.0})


def departure_not_synced() -> contextlib.AbstractContextManager[object]:
    """A departure is announced although a power cut can erase it."""
    original = Departures.save

    async def save(departures: Departures) -> None:
        with patch.object(departures, "_disk", _Unsynced(departures._disk)):
            await original(departures)

    return patch.object(Departures, "save", save)


def departure_forgotten() -> contextlib.AbstractContextManager[object]:
    """A restarted member does not remember its departure."""

    async def load(departures: Departures, link: MergeRound) -> None:
        pass

    return patch.object(Departures, "load", load)


def return_unconfirmed() -> contextlib.AbstractContextManager[object]:
    """A returning member votes without asking the members that hold its departure."""
    return patch.object(Departures, "must_confirm", lambda departures, link: frozenset())


def departure_hides_a_vote() -> contextlib.AbstractContextManager[object]:
    """A member departs at the height at which it has accepted a record."""
    original = Departures.depart

    async def depart(departures: Departures, link: MergeRound, *, height: int, alive: Any) -> None:
        await original(departures, link, height=link.height, alive=alive)

    return patch.object(Departures, "depart", depart)


def votes_after_departing() -> contextlib.AbstractContextManager[object]:
    """A member that has announced its departure answers calls until its process ends."""
    original = MergeMember.write

    async def write(member: MergeMember, link: MergeRound, state: AcceptorState) -> None:
        with patch.object(member._departures, "own", None):
            await original(member, link, state)

    return patch.object(MergeMember, "write", write)


def lost_goodbye_assumed() -> contextlib.AbstractContextManager[object]:
    """A member whose heartbeats stop is assumed to have departed, as if its goodbye had been lost."""
    original = Attendance.absent

    def absent(member: Attendance, members: Any, *periods: float) -> set[PeerId]:
        return original(member, members, *periods) | set(members).difference(member._swarm.alive())

    return patch.object(Attendance, "absent", absent)


def branch_left_out() -> contextlib.AbstractContextManager[object]:
    """A combination claims to hold both branches, but repeats the weights of its parent."""
    return patch.object(work, "averaging_weights", lambda *_: (1, 0))


def harmless_branch_dropped() -> contextlib.AbstractContextManager[object]:
    """Members always prefer their own branch to the mean."""
    return patch.object(combiner, "kept_by", lambda *_: "own")


def shares_count_from_genesis() -> contextlib.AbstractContextManager[object]:
    """Branches are weighted by all their tokens, so those before the fork count twice."""

    def weights(own: work.Work, other: work.Work, kept: str) -> tuple[int, int]:
        return work.lead(own, ()), work.lead(other, ())

    return patch.object(work, "averaging_weights", weights)


def branch_absorbed_twice() -> contextlib.AbstractContextManager[object]:
    """A combination does not count the other branch's tokens, so that branch still looks new afterwards."""
    return patch.object(work, "combined", lambda own, other, kept: list(own))


def rank_beats_work() -> contextlib.AbstractContextManager[object]:
    """A member moves to a branch of higher rank instead of having it combined with its own."""
    return patch.object(fork_choice, "lead", lambda *_: 0)


def progress_lost_on_reunion() -> contextlib.AbstractContextManager[object]:
    """A combination overwrites the steps that members have taken since their last merge."""
    return patch.object(adoption, "continues", lambda *_: False)


def dropped_branch_not_reported() -> contextlib.AbstractContextManager[object]:
    """A member gives up its branch without counting it."""
    return patch.object(NodeBranchHost, "_tokens_lost", lambda *_: 0)


def only_silence_is_absence() -> contextlib.AbstractContextManager[object]:
    """A voter that sends heartbeats is waited for forever."""
    return patch.object(NonVoters, "failed", lambda *_, **__: None)


def any_end_holds() -> contextlib.AbstractContextManager[object]:
    """A combination is finished if either branch is."""
    return patch.object(
        combination, "combined_point", lambda own, other, _: max(own.point, other.branch.point)
    )
