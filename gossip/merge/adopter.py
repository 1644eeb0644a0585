"""Taking committed merges over: their results are brought here and handed to the host, the newest as soon as can be."""

from __future__ import annotations

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.all_reduce import MergeWork
from gossamer.gossip.merge.chain import MergeChain
from gossamer.gossip.merge.host import MergeHost
from gossamer.gossip.merge.member import MergeMember
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.proposer_rotation import MergeTurns
from gossamer.gossip.messages import ShardRef
from gossamer.gossip.progress import Progress
from gossamer.p2p.transport import PeerId

ADOPT_RETRY_S = 2.0
BYTES_PER_S_MIN = 1 << 16
"""Over a slower line nobody trains with others."""
UPDATES_KEPT = 8
"""Merges whose updates members hold on to: who is no further behind need not bring a whole model home."""


class Adopter:
    """Follows the head of one chain.

    ``leads_by_updates``: whether members tell what leads from one merge to the next.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        host: MergeHost,
        chain: MergeChain,
        work: MergeWork,
        member: MergeMember,
        turns: MergeTurns,
        leads_by_updates: bool,
        changed: Progress,
    ) -> None:
        self._swarm = swarm
        self._host = host
        self._chain = chain
        self._work = work
        self._member = member
        self._turns = turns
        self._leads_by_updates = leads_by_updates
        self._changed = changed
        self.adopted = chain.head
        """The record whose anchor the host has taken last."""
        self.height = 0
        """Of that record."""
        self.obtaining: list[ShardRef] = []
        """What the merge consists of that is being brought here."""
        self.problem = ""
        """Why the head cannot be taken over, for people."""
        self._leaps = False
        """Whether the next anchor to take is the newest in any case: an update that leads to it was not to be had."""

    @property
    def is_behind(self) -> bool:
        """Whether the next merge could not be judged here, because the last one has not been taken over."""
        made = self._chain.head_record is not None
        return made and self._leads_by_updates and not self._host.holds_anchor(self._chain.head)

    def begin(self) -> None:
        """The chain was read from disk: an earlier life has taken its head over."""
        self.adopted, self.height = self._chain.head, self._chain.link.height - 1

    async def run(self) -> None:
        """Hand each new head to the host, and what leads to it where that is less to fetch."""
        while True:
            committed, name = self._next_to_adopt()
            if committed is None or self.adopted == name:
                await self._changed.wait()
                continue
            try:
                await self._adopt(committed, name)
                self._leaps = False
            except (GossamerError, OSError) as error:
                self._leaps = True
                self.problem = (
                    f"merge {committed.record.height} is made, and this node cannot take it over: {error}"
                )
                with trio.move_on_after(ADOPT_RETRY_S):
                    await self._changed.wait()

    def _next_to_adopt(self) -> tuple[CommittedRecord | None, bytes]:
        """The head; or, if updates lead to it from the anchor that is held, the record after that.

        While a newcomer fetches a whole model merges go on: without this it would fetch the next, and the next.
        """
        committed, name = self._chain.head_record, self._chain.head
        if not self._leads_by_updates or self._leaps or not self._host.holds_anchor(self.adopted):
            return committed, name
        after, after_name = committed, name
        for _ in range(UPDATES_KEPT):
            if after is None:
                break
            if after.record.parent == self.adopted:
                return after, after_name
            after_name = after.record.parent
            after = self._chain.get(after_name)
        return committed, name

    async def _adopt(self, committed: CommittedRecord, name: bytes) -> None:
        record = committed.record
        holders = [PeerId(acknowledgement.peer) for acknowledgement in committed.acknowledgements]
        # Nobody waits for this, and it may be a whole model over a slow line: a holder that stalls is noticed anyway.
        self.obtaining = self._work.to_obtain(record)
        patience_s = self._swarm.limits.merge_transfer_timeout_s
        patience_s += sum(ref.size for ref in self.obtaining) / BYTES_PER_S_MIN
        try:
            await self._work.obtain(record, [*holders, *self._swarm.alive()], patience_s)
        finally:
            self.obtaining = []
        contributed = any(own in record.contributors for own in self._member.contributions(record.parent))
        await self._host.adopt(committed, name, contributed, due_s=self._turns.began_s)
        self.adopted, self.height = name, record.height
        self._member.adopted(name)
        self._turns.adopted()
        self.problem = ""
        self._changed.made()
