"""Decides which blobs of a small merge are pushed to whom, so that the all-reduce need not request them.

A member pushes its inputs as soon as it has offered them, before the plan names the owners. It predicts the
owners from the members that contributed to both of the last two merges. An owner pushes its sums to all
contributors. A wrong prediction wastes some bytes, and the real owners fetch their inputs as usual.
"""

import contextlib
from collections import defaultdict
from collections.abc import Collection, Sequence

import trio
from msgspec.structs import replace

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.host import BlobPush
from gossamer.gossip.merge.messages import MergePlan, PartitionResult, SignedContribution
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import MergeRound, owners_in
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId

MEMBERS_MAX = 32
"""Larger merges do not push: each owner would upload to too many members at once."""
QUEUED_MAX = 4 * MEMBERS_MAX
PUSHED_BLOBS_MAX = 256
"""Limit on the blobs pushed in one round, counted per recipient. Only many failed plans reach it."""


class MergePush:
    """Queues this node's pushes, and determines which pushes it can expect. Pushes are sent while ``run`` runs."""

    def __init__(self, blobs: BlobPush, *, local: PeerId, chain: MergeChain, shape: MergeShape) -> None:
        self._blobs = blobs
        self._local = local
        self._chain = chain
        self._shape = shape
        self._queue_in, self._queue = trio.open_memory_channel[tuple[PeerId, Sequence[BlobRef]]](QUEUED_MAX)
        self._parent = b""
        self._pushed: set[tuple[PeerId, BlobRef]] = set()
        """The pushes of the round after ``_parent``. A proposer that repeats a request does not repeat them."""

    async def run(self) -> None:
        self._blobs.serve()
        async with trio.open_nursery() as nursery:
            async for peer, refs in self._queue:
                nursery.start_soon(self._blobs.push, peer, refs)

    def push_inputs(self, parent: bytes, own: SignedContribution) -> None:
        inputs: defaultdict[PeerId, list[BlobRef]] = defaultdict(list)
        for ref, peers in zip(own.inputs, self._predicted_owners(parent, own), strict=False):
            for peer in peers:
                inputs[peer].append(ref)
        for peer in self._others(inputs):
            self._enqueue(parent, peer, inputs[peer])

    def push_sums(self, plan: MergePlan, results: Sequence[PartitionResult]) -> None:
        refs = [result.update or result.blob for result in results]
        if self._is_small(plan.contributors):
            others = self._others([PeerId(contribution.peer) for contribution in plan.contributors])
            # The proposer comes first, because it validates the sums before anyone can accept them.
            for peer in sorted(others, key=lambda peer: peer != plan.ballot.proposer):
                self._enqueue(plan.parent, peer, refs)

    def expects_input(self, parent: bytes, contribution: SignedContribution, index: int) -> bool:
        """Return whether the author of ``contribution`` pushes the input at ``index`` to this node."""
        predicted = self._predicted_owners(parent, contribution)
        return bool(predicted) and self._local in predicted[index]

    def expects_sums(self, contributors: Sequence[SignedContribution]) -> bool:
        return self._is_small(contributors) and any(entry.peer == self._local for entry in contributors)

    async def collect(
        self, ref: BlobRef, holders: Collection[PeerId], *, expected: bool, volatile: bool
    ) -> None:
        await self._blobs.collect(ref, holders, expected=expected, volatile=volatile)

    def _is_small(self, contributors: Sequence[SignedContribution]) -> bool:
        return len(contributors) <= MEMBERS_MAX and all(
            self._blobs.fits(each.inputs) for each in contributors
        )

    def _predicted_owners(self, parent: bytes, contribution: SignedContribution) -> list[list[PeerId]]:
        """Return the peers that each input of ``contribution`` is pushed to, or an empty list if none is pushed."""
        last = self._chain.get(parent)
        if last is None or not self._blobs.fits(contribution.inputs):
            return []
        before = self._chain.get(last.record.parent) or last
        earlier = {entry.peer for entry in before.record.contributors}
        regular = [
            replace(entry, moved=contribution.moved)
            for entry in last.record.contributors
            if entry.peer in earlier
        ]
        is_regular = any(entry.peer == contribution.peer for entry in regular)
        if not is_regular or len(regular) > MEMBERS_MAX or contribution.holder:
            return []
        return list(owners_in(MergeRound.after(last.record), regular, self._shape).values())

    def _others(self, peers: Collection[PeerId]) -> list[PeerId]:
        """Return ``peers`` in ring order after this node, so that members do not all send to the same one first."""
        return sorted(set(peers) - {self._local}, key=lambda peer: (peer < self._local, peer))

    def _enqueue(self, parent: bytes, peer: PeerId, refs: Sequence[BlobRef]) -> None:
        if parent != self._parent:
            self._parent, self._pushed = parent, set()
        refs = [ref for ref in refs if (peer, ref) not in self._pushed]
        if refs and len(self._pushed) < PUSHED_BLOBS_MAX:
            self._pushed.update((peer, ref) for ref in refs)
            with contextlib.suppress(trio.WouldBlock):  # The peer then fetches the blobs.
                self._queue_in.send_nowait((peer, refs))
