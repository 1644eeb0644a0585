"""Combines a rival branch with this node's, in an ordinary round (docs/PROTOCOL.md, "Combining branches").

Downloading and evaluating the rival's weights may take minutes, so every member of the deciding side does both in the
background, while merges go on. The round itself then only needs the average.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.host import BranchHost, ResultRefused
from gossamer.gossip.merge.messages import BranchHead, Combination, Kept, MergeAccept
from gossamer.gossip.merge.rules.combination import Combined, keeps_finished_model
from gossamer.gossip.merge.rules.fork_choice import contains
from gossamer.gossip.merge.rules.record import MergeRound, require
from gossamer.gossip.merge.rules.work import averaging_weights
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

POLL_S = 1.0
SETTLE_S = 5.0
"""The time that both sides get to see all of each other's members, and to finish a merge that has begun."""
VERDICTS_MAX = 16


class Combiner:
    """``changed`` is notified when a combination is ready to be proposed."""

    def __init__(self, context: MergeContext, host: BranchHost, changed: ChangeNotifier) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._rivals = context.rivals
        self._rules = context.shape.rules
        self._host = host
        self._changed = changed
        self._ready: Combination | None = None
        self._verdicts: dict[bytes, Kept | None] = {}
        """What this node would keep, for the last few rival heads. None if it cannot evaluate them."""
        self._examining = trio.Lock()
        self.problem = ""

    @property
    def is_ready(self) -> bool:
        if self._ready is None:
            return False
        round_ = self._chain.current_round
        is_new = not contains(round_.head, self._ready.branch, self._rules)
        return (
            is_new
            and keeps_finished_model(self._ready, round_, self._rules)
            and not self._rivals.deferred_to()
        )

    @property
    def needs_rival_weights(self) -> bool:
        """A branch that has been downloaded is combined even if its members have left meanwhile."""
        return bool(self._rivals.members()) or self._examining.locked() or self.is_ready

    def verdict_on(self, branch: BranchHead) -> Kept | None:
        kept = self._verdicts.get(branch.record)
        is_only_own_finished = self._rules.ranks_as_finished(
            self._chain.current_round.point
        ) > self._rules.ranks_as_finished(branch.point)
        return "own" if kept == "other" and is_only_own_finished else kept

    async def run(self) -> None:
        while True:
            while not self._rivals.to_combine():
                self.problem = ""
                await self._rivals.found.wait()
            await trio.sleep(SETTLE_S)
            for branch, followers in self._rivals.to_combine():
                if await self._offer(branch, followers):
                    break

    async def _offer(self, branch: BranchHead, followers: Sequence[PeerId]) -> bool:
        """Prepare the combination with ``branch``, and wait until it is obsolete. Return whether it was committed."""
        try:
            await self._examine(branch, followers)
        except (GossamerError, OSError) as error:
            self._report(error)
            if isinstance(error, ResultRefused):
                for peer in followers:
                    self._swarm.report(peer, error.code, error.what)
            return False
        self._ready, self.problem = Combination(branch=branch, kept=self.verdict_on(branch) or "both"), ""
        self._changed.notify()
        while self.is_ready:
            with trio.move_on_after(POLL_S):
                await self._chain.extended.wait()
        self._ready = None
        return contains(self._chain.current_round.head, branch, self._rules)

    async def _examine(self, branch: BranchHead, holders: Sequence[PeerId]) -> None:
        """Store the weights of ``branch`` and reach a verdict on them. Raises GossamerError or OSError."""
        async with self._examining:
            await self._host.obtain(branch.results, holders)
            if branch.record not in self._verdicts:
                weights = averaging_weights(self._chain.current_round.work, branch.work, "both")
                self._verdicts[branch.record] = await self._host.compare(branch, weights)
                if len(self._verdicts) > VERDICTS_MAX:
                    del self._verdicts[next(iter(self._verdicts))]

    async def proposal(self, round_: MergeRound) -> Combined | None:
        """Return the combination to propose in ``round_``, if one is ready."""
        if (combination := self._ready) is None or not self.is_ready:
            return None
        try:
            return await self._combine(round_, combination)
        except (GossamerError, OSError) as error:
            self._ready = None
            self._report(error)
            return None

    async def verify(self, round_: MergeRound, request: MergeAccept, holders: Sequence[PeerId]) -> None:
        """Compute and store the results of a proposed combination. Raises RecordRefused if they differ."""
        record = request.record
        assert record.combines
        try:
            await self._examine(record.combines.branch, [*holders, *sorted(self._rivals.members())])
            combined = await self._combine(round_, record.combines)
        except GossamerError:
            if record.ballot == request.ballot:
                raise
            # The record may be binding, and its acceptors have to keep only its results, not the rival's.
            return await self._host.obtain(record.results, holders)
        require(
            combined.results == record.results, "equivocation", "a combination that is not the branches' mean"
        )

    async def _combine(self, round_: MergeRound, combination: Combination) -> Combined:
        branch = combination.branch
        own, other = averaging_weights(round_.work, branch.work, combination.kept)
        if own and other:
            return Combined(combination, await self._host.average(round_.parent, branch, (own, other)))
        results = list(round_.results if own else branch.results)
        await self._host.obtain(results, self._swarm.alive())
        return Combined(combination, results)

    def _report(self, error: GossamerError | OSError) -> None:
        self.problem = f"the branch of members that trained apart cannot be combined yet: {error}; retrying"
