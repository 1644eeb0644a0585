"""One outer step, as each member takes it: contribute, sum, commit and adopt. Read this file first.

    contribute  delta = compress(global - live)
    sum         update = compress(average of all deltas), for each partition by its owner
    commit      next = outer_optimizer(global, update), which a majority stores and signs
    adopt       live = next + (live - (global - delta))

Training continues meanwhile. Adopting keeps those steps, and the compression error, for the next merge.

One member (``proposer``) sends the requests, and ``member`` validates each before it calls a method here.
``all_reduce`` transfers the blobs, and the host (``node.weights.merging.host``) does the arithmetic. ``offers`` lets
a member with a slow uplink send its delta over several merges.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager

import trio
from msgspec.structs import replace

from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.host import MemberCallbacks, ResultRefused
from gossamer.gossip.merge.messages import (
    CommittedRecord,
    MergeAccept,
    MergePlan,
    MergeResults,
    SignedContribution,
)
from gossamer.gossip.merge.paxos.proposer import CALLS_MAX
from gossamer.gossip.merge.rounds.combiner import Combiner
from gossamer.gossip.merge.rounds.offers import Offers
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    input_bytes,
    restored_height,
    sign_contribution,
    sign_sums,
)
from gossamer.gossip.merge.rules.validation import check_decided, has_majority
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

ADOPTED_WAIT_S = 1.0
"""How long a call waits for the previous merge to be adopted. Merges may follow each other closely."""


class OuterStep:
    def __init__(
        self, context: MergeContext, *, offers: Offers, combiner: Combiner, merger: MemberCallbacks
    ) -> None:
        self._combiner = combiner
        self._offers = offers
        self._swarm = context.swarm
        self._chain = context.chain
        self._all_reduce = context.all_reduce
        self._host = context.host
        self._compliance = context.compliance
        self._departures = context.departures
        self._shape = context.shape
        self._timeouts = context.timeouts
        self._merger = merger
        self._contribution_lock = trio.Lock()
        self._contributions: dict[bytes, dict[tuple[int, ...], SignedContribution]] = {}
        """This node's contributions since its last adoption, keyed by parent and by the partitions they cover."""
        self.planned_bytes = 0
        """The largest contribution in the current plan. In a closing merge, it may exceed this node's own."""
        self._offered_at = 0
        """The merge point for which this node took its latest snapshot."""
        self._last_round: bytes | None = None
        """The parent of the round, if its latest call that this node has followed was for the final merge."""
        self.adopted = context.chain.head
        """Hash of the record that the live weights are based on."""
        self._adoption = ChangeNotifier()

    async def contribute(self, round_: MergeRound, point: int) -> SignedContribution | None:
        """1. Encode this member's progress, and send it to the partitions' owners. Raises GossamerError or OSError."""
        async with self._contribution_lock:
            moved = self._shape.partitions_to_merge(
                round_.point, point, height=round_.height, points=round_.points
            )
            if not self.has_contributed and not await self._offers.takes_part(point, moved):
                return None
            self._last_round = round_.parent if self._shape.rules.is_last_point(point) else None
            # A contribution must be based on the latest global weights.
            with trio.move_on_after(self._adoption_wait_s(round_)):
                while self.adopted != self._chain.head:
                    await self._adoption.wait()
            offered = self._contributions.get(round_.parent, {})
            is_ready = self.adopted == round_.parent == self._chain.head and self._departures.own is None
            if moved not in offered and is_ready:
                if not offered:
                    self._offered_at = point
                contribution = await self._offers.make(round_, point, moved)
                if contribution is not None:
                    offered[moved] = sign_contribution(self._swarm.signer, round_, contribution)
                    self._contributions[round_.parent] = offered
                    self._all_reduce.offered(round_.parent, offered[moved])
            return offered.get(moved)

    def _adoption_wait_s(self, round_: MergeRound) -> float:
        """The voters merge at their own pace, so a newcomer may have the last merge while its batch still runs."""
        is_newcomer = self._shape.rules.earns_vote and self._swarm.local not in round_.members
        if is_newcomer and all(map(self._host.blobs.holds, round_.results)):
            return max(ADOPTED_WAIT_S, self._timeouts.call_s() / 2)
        if self.is_called_for_last:  # No later merge would have its steps. The repeated calls share the wait.
            return max(ADOPTED_WAIT_S, self._timeouts.call_s() / CALLS_MAX)
        return ADOPTED_WAIT_S

    async def sum(self, round_: MergeRound, plan: MergePlan) -> MergeResults:
        """2. Average the planned contributions in the partitions that this member owns."""
        self.note_plan(plan.contributors)
        sums = await self._all_reduce.sum_owned(plan)
        if not self._shape.rules.robust:
            return sums
        return replace(sums, signature=sign_sums(self._swarm.signer, round_, plan.contributors, sums.results))

    async def prepare(
        self, round_: MergeRound, request: MergeAccept, objections: AbstractAsyncContextManager[None]
    ) -> None:
        """3a. Gather the updates, apply them, and check and store the results. This member can then sign the record."""
        record = request.record
        holders = [*map(PeerId, (request.ballot.proposer, *request.holders))]
        async with objections:
            if record.combines:
                await self._combiner.verify(round_, request, holders)
            else:
                await self._verify(request, holders)
        # An acceptor may be the last holder of the results when the record has to be proposed again.
        await self._host.persist_results(record)

    async def _verify(self, request: MergeAccept, holders: Sequence[PeerId]) -> None:
        """A ruined merge that some have accepted is repeated until it is decided, and a rollback can only follow it."""
        record, is_repeated = request.record, request.record.ballot != request.ballot
        try:
            await self._all_reduce.verify_and_obtain(
                record, request.disputed, holders, request.timeout_s, is_repeated=is_repeated
            )
        except ResultRefused as refused:
            if not (is_repeated and refused.code == "unusual" and self._compliance.pending_rollback):
                raise

    async def commit(self, round_: MergeRound, committed: CommittedRecord, *, agrees: bool) -> bool:
        """3b. Append the signed record to the chain, unless a minority has decided it and this member disagrees."""
        check_decided(committed, round_, self._swarm.signer)
        if is_binding := has_majority(committed, round_) or agrees:
            await self._merger.extend([committed])
        return is_binding

    async def adopt(
        self, committed: CommittedRecord, digest: bytes, due_s: Callable[[], float | None]
    ) -> None:
        """4. Make the results the global weights, and rebase the live weights. ``adopter`` has stored them."""
        record = committed.record
        contributed = any(own in record.contributors for own in self.contributions(record.parent))
        contributed &= not restored_height(record)
        await self._host.adopt(committed, digest, contributed, due_s=due_s())
        # Anyone can impose the first merge. If those that it leaves out handed over, they would miss the second too.
        may_be_imposed = record.height == 1 and self._shape.rules.earns_vote
        left_out = record.parent in self._contributions and not (
            contributed or may_be_imposed or record.combines
        )
        if contributed:
            self._offers.merged(record.moved)
        await self._offers.adopted(record.point, left_out=left_out)
        self.adopted = digest
        self.planned_bytes = 0
        self._contributions.clear()
        self._adoption.notify()

    # --- the state of the current step ------------------------------------------------------------------------

    def contributions(self, parent: bytes) -> list[SignedContribution]:
        return list(self._contributions.get(parent, {}).values())

    @property
    def rounds_offered(self) -> int:
        return len(self._contributions)

    @property
    def has_contributed(self) -> bool:
        """True if this node has contributed to the current round."""
        return bool(self._contributions.get(self._chain.head))

    @property
    def is_called_for_last(self) -> bool:
        return self._last_round == self._chain.head

    def can_close(self) -> bool:
        """Return False if this node's contribution to the current round is too old and coarse for the final merge."""
        return not (
            self._shape.closing and self.has_contributed and self._offered_at < self._shape.rules.last_point
        )

    def note_plan(self, contributors: list[SignedContribution]) -> None:
        self.planned_bytes = input_bytes(contributors) if self._shape.closing else 0
