"""Decides what this member offers to a merge: a new contribution, one that it has handed over, or none yet."""

import contextlib
import math
from collections.abc import Sequence

import trio
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.host import ContributionPolicy
from gossamer.gossip.merge.messages import Contribution
from gossamer.gossip.merge.rounds.handover import Handover
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import MergeRound


class Offers:
    def __init__(self, context: MergeContext, *, policy: ContributionPolicy, handover: Handover) -> None:
        self._swarm = context.swarm
        self._host = context.host
        self._shape = context.shape
        self._policy = policy
        self._handover = handover
        self._encoded_s = -math.inf
        self._was_left_out = False
        """True if a merge has left out this member's last offer. Its uplink may be slower than it knows."""
        self._served: set[int] = set()
        """The partitions that this member has contributed to since it last covered all, if it sits out merges.
        It skips them until the others have had their turn. Otherwise it could meet the same shard every time.
        """

    async def takes_part(self, point: int, moved: Sequence[int]) -> bool:
        """Return whether this member has something for the merge at ``point``, for which it has just been called."""
        if self._served.issuperset(moved) and self._sits_out_merges():
            return False
        is_due = await self._policy.takes_part(point)
        return is_due or (self._handover.inputs is not None and not self._is_closing(point))

    async def make(self, round_: MergeRound, point: int, moved: Sequence[int]) -> Contribution | None:
        """Return the contribution to ``round_``, or None if there is none yet. Raises GossamerError or OSError."""
        handover = self._handover
        if self._is_closing(point):
            handover.end()
        if self._shape.rules.is_last_point(point):
            self._host.contributions.expect_final(round_.parent)
        await self._drop_obsolete()
        if handover.inputs is None and self._may_wait(round_, point):
            if self._is_resting():
                return None
            if self._wants_handover():
                await self._hand_over()
                return None
            self._encoded_s = trio.current_time()
        if handover.inputs is not None and not (handover.holder or handover.has_failed):
            return None
        contribution = await self._host.contributions.contribute(
            round_.parent, moved, self._policy.precision(point)
        )
        if contribution is None:
            return None
        is_held = set(contribution.inputs).issubset(handover.inputs or ())
        holder = handover.holder if is_held else None
        owns: bool | UnsetType = False if holder or self.is_poorly_connected() else UNSET
        return replace(contribution, owns=owns, holder=holder or UNSET)

    def merged(self, moved: Sequence[int]) -> None:
        """Note that a merge of these partitions has included this member."""
        self._served.update(moved)
        if len(self._served) == self._shape.partitions or not self._sits_out_merges():
            self._served.clear()

    def _sits_out_merges(self) -> bool:
        return self._handover.inputs is not None or self._swarm.local in self._policy.slow_members()

    async def adopted(self, point: int, *, left_out: bool) -> None:
        """Begin the next handover, if one is due. ``left_out`` is true if the merge lacks what this member offered."""
        self._was_left_out = left_out
        if not self._shape.has_handovers:
            return
        if left_out:
            self._handover.end(was_left_out=True)
        await self._drop_obsolete()
        is_free = self._handover.inputs is None and not self._is_resting() and not self._is_closing(point)
        if is_free and self._policy.handover_interval_s() and self._wants_handover():
            # The next call tries again, and reports the error.
            with contextlib.suppress(GossamerError, OSError):
                await self._hand_over()

    async def _drop_obsolete(self) -> None:
        """End a handover whose inputs the host has dropped, and drop inputs whose handover has ended."""
        if self._handover.inputs != self._host.contributions.inputs_set_aside:
            self._handover.end()
            await self._host.contributions.drop_set_aside()

    async def _hand_over(self) -> None:
        if (inputs := await self._host.contributions.set_aside()) is not None:
            self._encoded_s = trio.current_time()
            self._served.clear()
            self._handover.begin(inputs)

    def _is_resting(self) -> bool:
        return trio.current_time() < self._encoded_s + self._policy.handover_interval_s()

    def _is_closing(self, point: int) -> bool:
        return self._shape.rules.is_last_point(point) or self._policy.precision(point) != Precision.USUAL

    def _may_wait(self, round_: MergeRound, point: int) -> bool:
        """A merge that a member has asked for, or that no later one may follow, needs the latest progress."""
        is_ordinary = not round_.is_genesis and point > round_.point and not self._is_closing(point)
        return self._shape.has_handovers and is_ordinary

    def _wants_handover(self) -> bool:
        """Return whether this member is slow, and others can take its inputs and merge in the meantime."""
        is_slow = self._was_left_out or self._policy.handover_interval_s() > 0
        return is_slow and len(self._swarm.alive()) > 2 and bool(self._handover.candidates())

    def is_poorly_connected(self) -> bool:
        """Return whether this member is slow, or needs a relay for most of the others."""
        others = [peer for peer in self._swarm.alive() if peer != self._swarm.local]
        relayed = sum(self._swarm.transport.relay_of(peer) is not None for peer in others)
        return self._policy.is_too_slow_to_serve() or 2 * relayed > len(others)
