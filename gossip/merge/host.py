"""The interfaces between the merge protocol and the node that runs it."""

from collections.abc import Collection, Sequence
from typing import Protocol

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.messages import (
    Ballot,
    BranchHead,
    CommittedRecord,
    Contribution,
    MergeRecord,
    PartitionResult,
    Verdict,
)
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.combination import BranchVerdict
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId


class InputRefused(GossamerError):
    """A contribution must not be averaged: its values are not finite, or have the wrong shape or scale."""

    def __init__(self, peer: PeerId, what: str) -> None:
        super().__init__(what)
        self.peer = peer


class ResultRefused(GossamerError):
    """A result must not be adopted, even if signed: its values are not finite, or have the wrong shape or scale."""

    def __init__(self, code: str, what: str) -> None:
        super().__init__(what)
        self.code = code


class MergeHost(Protocol):
    """The operations on weights and blobs that the merge protocol needs from a node."""

    @property
    def contributions(self) -> ContributionHost: ...

    @property
    def sums(self) -> SumHost: ...

    @property
    def blobs(self) -> BlobHost: ...

    @property
    def judge(self) -> MergeJudge:
        """Used only in a robust run."""

    @property
    def downloaded(self) -> PartitionStore:
        """Used only in a run whose merges have updates."""

    async def wait_responsive(self) -> None:
        """Return once the worker that does the arithmetic has finished its present work."""

    async def last_usable(self, records: Sequence[CommittedRecord]) -> list[CommittedRecord] | None:
        """Return the branch to go back to if the weights of the last of ``records`` are lost; empty for genesis.

        Return None if this node has those weights, or no earlier ones.
        """

    def holds_global_weights(self, record: bytes) -> bool:
        """Return whether the results of ``record`` are held here, so that updates can be applied to them."""

    def pin_results(self, record: MergeRecord) -> None:
        """Pin the stored results of ``record`` until its round is decided."""

    async def persist_results(self, record: MergeRecord) -> None:
        """Pin all results of ``record``, which are stored, and make them durable. Raises GossamerError or OSError."""

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        """Adopt the stored results as the global weights. If this raises GossamerError or OSError, it is retried.

        ``contributed`` is true if this node's snapshot is in the average. ``due_s`` is the time at which the
        merge became due here, if it did.
        """


class ContributionHost(Protocol):
    """Encodes this node's progress."""

    async def contribute(
        self, parent: bytes, moved: Sequence[int], precision: Precision
    ) -> Contribution | None:
        """Snapshot the given partitions of the live weights, and store and pin them.

        Returns None if there is nothing to contribute. Raises GossamerError or OSError if storing fails.
        """

    def expect_final(self, parent: bytes) -> None:
        """Note that no merge may follow the round after ``parent``, so that it needs the latest progress."""

    async def set_aside(self) -> list[BlobRef] | None:
        """Encode the progress so far as inputs to whichever merge they are ready for. Otherwise like ``contribute``."""

    @property
    def inputs_set_aside(self) -> list[BlobRef] | None:
        """The inputs that ``contribute`` returns from now on; None once they are merged, dropped or obsolete."""

    async def drop_set_aside(self) -> None:
        """Drop those inputs. Their progress stays in the live weights."""


class SumHost(Protocol):
    """Computes and checks the results of a round."""

    async def sum_partition(
        self,
        parent: bytes,
        partition: int,
        inputs: Sequence[tuple[PeerId, BlobRef, int]],
        trust: Sequence[Trust] = (),
    ) -> PartitionResult:
        """Average the stored (peer, blob, weight) inputs in the given order, and store the result.

        In a robust run, ``trust`` has an entry for each input, and the result has a verdict.

        Raises InputRefused naming a peer that must be left out, and GossamerError or OSError for other failures.
        """

    async def apply_update(self, parent: bytes, partition: int, update: BlobRef) -> BlobRef:
        """Apply a stored ``update`` to one partition of the results of ``parent``, and store the new result.

        Raises ResultRefused for a malformed update, and GossamerError or OSError for other failures.
        """

    async def check_result(self, parent: bytes, partition: int, ref: BlobRef) -> None:
        """Raise ResultRefused unless this stored result of the round after ``parent`` is safe to adopt."""


class BlobHost(Protocol):
    """Fetches blobs, and holds those that other members hand over."""

    async def fetch(
        self, ref: BlobRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        """Fetch and store a blob. A ``volatile`` one need not survive a restart. Raises GossamerError or OSError."""

    def holds(self, ref: BlobRef) -> bool: ...

    def bytes_fetched(self) -> int:
        """Return the size of all chunks that have arrived since the start."""

    def pin_held(self, author: PeerId, ref: BlobRef) -> None:
        """Pin a stored input that another member has handed over."""

    async def release_held(self, author: PeerId) -> None: ...


class PartitionStore(Protocol):
    """Holds the partitions of a state that is being downloaded. They may be the results of different merges."""

    def holds(self, ref: BlobRef) -> bool: ...

    async def keep(self, partition: int, result: BlobRef) -> None:
        """Pin a stored result in place of the partition's earlier ones."""

    async def advance(self, partition: int, before: MergeRecord, update: BlobRef, result: BlobRef) -> None:
        """Compute and keep ``result`` from a stored update and the stored result of ``before``.

        Raises ResultRefused if they yield another result, and GossamerError for other failures.
        """


class MergeJudge(Protocol):
    """The further operations that a robust run needs from a node."""

    async def recompute(
        self, partition: int, inputs: Sequence[tuple[PeerId, BlobRef, int]], trust: Sequence[Trust]
    ) -> tuple[BlobRef, Verdict]:
        """Return the update and the verdict that stored pseudo-gradients of any round yield. Raises GossamerError."""

    async def release_inputs(self, refs: Sequence[BlobRef], *, are_evidence: bool) -> None:
        """Delete inputs that were fetched to check a sum. Those that are evidence stay available for a while."""

    async def is_plausible(self, partition: int, update: BlobRef, own: BlobRef) -> bool:
        """Return whether an update resembles this node's input, as an average that includes it does.

        The answer is True if the input is no longer stored, and otherwise False if the update is not.
        """

    async def worsens_loss(self, record: MergeRecord, *, keep_own: bool) -> bool:
        """Return whether the stored results of ``record`` clearly worsen this node's held-out loss.

        If they do and ``keep_own`` is set, adopting the record leaves the live weights as they are.
        """


class BranchHost(Protocol):
    """The operations that healing a fork needs from a node. ``weights`` are those of its own branch and the other."""

    async def before_moving(self, branch: Sequence[CommittedRecord], followers: Collection[PeerId]) -> None:
        """Save and count whatever the current head has and ``branch`` lacks. Called before every change of the head."""

    def former_voters(self) -> Collection[PeerId]:
        """Return the voters that a minority has left out of this node's branch, and that have not returned."""

    def believes(self, branch: BranchHead, followers: Collection[PeerId]) -> bool:
        """Return False if ``branch`` is to be dropped unseen, because its counts may be forged."""

    async def obtain(self, results: Sequence[BlobRef], partition: int, holders: Sequence[PeerId]) -> None:
        """Fetch and pin one of ``results``. Raises ResultRefused if it is invalid, else GossamerError or OSError."""

    async def compare(self, branch: BranchHead, weights: tuple[int, int]) -> BranchVerdict | None:
        """Return what to keep of this node's branch and the stored ``branch``, or None if it cannot evaluate them."""

    async def average(self, parent: bytes, branch: BranchHead, weights: tuple[int, int]) -> list[BlobRef]:
        """Store the mean of the results of ``parent`` and ``branch``. Raises GossamerError or OSError."""


class Participation(Protocol):
    """Decides which members contribute to a merge. Slow members sit out most merges, so that they delay few."""

    def slow_members(self) -> frozenset[PeerId]:
        """Return the slow members, which may include this node. They are a minority of the live voters."""

    def slowest_step_s(self) -> float:
        """Return the step time of the slowest member whose contribution a merge waits for, or 0 if none is known."""

    async def takes_part(self, point: int) -> bool:
        """Return whether this node contributes to the merge at ``point``, for which it has just been called."""

    def handover_interval_s(self) -> float:
        """Return how often this node may hand over a contribution if it is slow because of its uplink, or else 0."""

    def is_too_slow_to_serve(self) -> bool:
        """Return whether this node should neither own partitions nor pass updates on."""


class ContributionPolicy(Participation, Protocol):
    def precision(self, point: int) -> Precision:
        """Return the precision of this node's contribution to the merge at ``point``."""


class FullParticipation:
    """Every member contributes to every merge."""

    def slow_members(self) -> frozenset[PeerId]:
        return frozenset()

    def slowest_step_s(self) -> float:
        return 0.0

    async def takes_part(self, point: int) -> bool:
        return True

    def handover_interval_s(self) -> float:
        return 0.0

    def is_too_slow_to_serve(self) -> bool:
        return False

    def precision(self, point: int) -> Precision:
        return Precision.USUAL


class BlobPush(Protocol):
    """Sends small blobs without a request, and receives such pushes."""

    def serve(self) -> None:
        """Start receiving pushes."""

    def fits(self, refs: Sequence[BlobRef]) -> bool:
        """Return whether ``refs`` are few and small enough for one push."""

    async def push(self, peer: PeerId, refs: Sequence[BlobRef]) -> None:
        """Send stored blobs on a best-effort basis."""

    async def collect(
        self, ref: BlobRef, holders: Collection[PeerId], *, expected: bool, volatile: bool
    ) -> None:
        """Store ``ref`` if one of ``holders`` has pushed it or is pushing it. Raises GossamerError or OSError."""


class MemberCallbacks(Protocol):
    """The operations that ``MergeMember`` and ``OuterStep`` need from the ``Merger`` that contains them."""

    @property
    def participation(self) -> ContributionPolicy: ...

    def heard(self, ballot: Ballot) -> None:
        """Note that the proposer of ``ballot`` is alive."""

    def may_call(self, ballot: Ballot) -> bool:
        """Return whether the proposer of ``ballot`` may take its turn now."""

    def is_near(self, point: int, proposer: PeerId) -> bool:
        """Return whether any member other than ``proposer`` is near the merge point ``point``."""

    async def extend(self, branch: list[CommittedRecord]) -> None:
        """Add verified records to the chain, unless its head is no longer their parent."""
