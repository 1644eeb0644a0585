"""Fetches the blobs of a merge from whichever of their holders is best placed to send them."""

from collections.abc import Callable, Collection, Sequence

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.host import MergeHost
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.merge.transfer.push import MergePush
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId


class BlobSources:
    """``slow_members()`` returns the members whose uplinks should be spared."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        host: MergeHost,
        timeouts: MergeTimeouts,
        slow_members: Callable[[], Collection[PeerId]],
        push: MergePush | None,
    ) -> None:
        self._swarm = swarm
        self._host = host
        self._timeouts = timeouts
        self._slow_members = slow_members
        self._push = push

    def note_straggler(self, peer: PeerId) -> None:
        self._timeouts.note_straggler(peer)
        self._swarm.reroute(peer)

    def holders_of(self, committed: CommittedRecord, head: bytes) -> list[PeerId]:
        """Return the members that may hold the blobs of a record on the branch that ends in ``head``."""
        signers = [PeerId(each.peer) for each in committed.acknowledgements]
        # Just after a start, no member counts as alive yet, and the signers may all be offline.
        followers = [peer for peer, theirs in self._swarm.heads().items() if theirs == head]
        return [*signers, *self._swarm.alive(), *followers]

    def well_placed(self, peers: Collection[PeerId]) -> list[PeerId]:
        """Return those of ``peers`` that are not slow, were not late recently, and need no relay."""
        slow, relay_of = self._slow_members(), self._swarm.transport.relay_of
        return [
            peer
            for peer in peers
            if peer not in slow and not self._timeouts.is_straggler(peer) and relay_of(peer) is None
        ]

    async def fetch(
        self,
        ref: BlobRef,
        holders: Sequence[PeerId],
        timeout_s: float,
        fallback: Sequence[PeerId] = (),
        *,
        volatile: bool = True,
        pushed: bool = False,
    ) -> None:
        """Store ``ref`` from the well-placed ``holders``, else from the others or ``fallback``. Raises GossamerError.

        ``pushed`` is true if a holder is expected to send the blob without a request.
        """
        holders = [peer for peer in dict.fromkeys(holders) if peer != self._swarm.local]
        with trio.move_on_after(timeout_s):
            try:
                if self._push is not None:
                    await self._push.collect(ref, [*holders, *fallback], expected=pushed, volatile=volatile)
                return await self._fetch(ref, holders, fallback, timeout_s, volatile=volatile)
            except OSError as error:
                raise GossamerError(f"blob {ref.root.hex()[:8]} could not be stored: {error}") from error
        raise GossamerError(f"blob {ref.root.hex()[:8]} did not arrive within {timeout_s:.1f} s")

    async def _fetch(
        self,
        ref: BlobRef,
        holders: Sequence[PeerId],
        fallback: Sequence[PeerId],
        timeout_s: float,
        *,
        volatile: bool,
    ) -> None:
        preferred = (self.well_placed(holders) if len(holders) > 1 else []) or holders
        rest = [peer for peer in (*holders, *fallback) if peer not in preferred]
        try:
            await self._host.blobs.fetch(ref, preferred, timeout_s, volatile=volatile)
        except GossamerError:
            if not rest:
                raise
            await self._host.blobs.fetch(ref, rest, timeout_s, volatile=volatile)
