"""Casts this node's votes to return to a kept merge (``merge.robust``), and requests the merge that does so.

The operator's vote survives a restart. A vote for a repair is not stored, because the next measurement renews it. In a
run with stewards, a decision takes the place of the votes.
"""

import contextlib
import math

import structlog
import trio
from msgspec import UNSET

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.messages import (
    DigestVote,
)
from gossamer.gossip.merge.defense.votes import VoteCount, named
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rules.record import MergeRound, rate_factor
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.stewards.messages import CancelRollBack, RollBack
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import check_steward
from gossamer.node.status import KeptMerge, RollbackStatus, cannot_undo
from gossamer.node.weights.defense.kept_merges import Kept, KeptMerges

POLL_S = 1.0

log = structlog.get_logger()


class Rollbacks:
    def __init__(self, node: Node[Mode], merger: Merger, votes: VoteCount) -> None:
        self._node = node
        self._merger = merger
        self._votes = votes
        self._stewardship = node.contact.stewardship
        self._ordered_after: int | None = None
        """The last rollback at the time when this steward ordered a repair of the present spike."""
        self.kept = KeptMerges(node, merger.chain, is_wanted=self._is_wanted)

    @property
    def _round(self) -> MergeRound:
        return self._merger.chain.current_round

    async def restore(self) -> None:
        await self.kept.restore()
        self._votes.own_rollback = self.kept.vote

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            if self._stewardship.has_deciders:
                nursery.start_soon(self._follow_stewards)
            if not self._stewardship.has_stewards:
                nursery.start_soon(self._follow_votes)
            await self.kept.run()

    async def _follow_stewards(self) -> None:
        """Request a merge for a rollback whose weights are here. Its steward withdraws one that it cannot supply."""
        while True:
            rollback, decided = self._merger.compliance.pending_rollback, self._stewardship.known.rollback
            if rollback and results_digest(self.kept.results_at(rollback.height)) == rollback.results:
                if not self._merger.in_progress:
                    self._merger.merge_now()
            elif rollback and decided and decided.decision.steward == self._node.contact.local:
                log.warning(
                    f"the rollback is withdrawn, because this node no longer keeps merge {rollback.height}"
                )
                self._decide(None)
            with trio.move_on_after(POLL_S if rollback else math.inf):
                await self._node.changed.wait()

    async def _follow_votes(self) -> None:
        """Request a merge once a majority votes for a rollback, and withdraw this node's vote after it."""
        while True:
            vote = self._votes.own_rollback
            is_voting = vote is not None or self.is_repairing
            if vote is not None and vote.after < self._round.rollback_height:
                with contextlib.suppress(GossamerError):
                    await self.vote(None)
            elif (
                is_voting
                and self._votes.decided_rollback(self.kept.results_at)
                and not self._merger.in_progress
            ):
                self._merger.merge_now()
            with trio.move_on_after(POLL_S if is_voting else math.inf):
                await self._node.changed.wait()

    @property
    def is_repairing(self) -> bool:
        """True while this node votes for a repair, or a steward's repair is pending."""
        if rollback := self._merger.compliance.pending_rollback:
            return bool(rollback.repairs)
        vote = self._votes.own_repair
        return vote is not UNSET and vote.after == self._round.rollback_height

    def request_repair(self, *, is_needed: bool) -> None:
        """Ask to return to the last good merge with a lower rate, or withdraw that vote."""
        if self._stewardship.has_stewards:
            if not is_needed:
                self._ordered_after = None
            elif self._stewardship.is_steward:
                self._order_repair()
            return
        good = tuple(self.kept.good_merges()) if is_needed else ()
        vote = DigestVote(merges=good, after=self._round.rollback_height) if good else UNSET
        if vote != self._votes.own_repair:
            self._votes.own_repair = vote
            self._node.publish_heartbeat()
            self._node.changed.notify()

    def _order_repair(self) -> None:
        """Order each repair only once, so that the operator can cancel it."""
        round_, height = self._round, self.kept.last_good_height
        is_ordered = self._ordered_after == round_.rollback_height or self._merger.compliance.pending_rollback
        if height is not None and not is_ordered:
            self._ordered_after = round_.rollback_height
            self._decide(height, repairs=round_.repairs + 1)

    async def vote(self, height: int | None) -> None:
        """Vote to return to the merge at ``height``, or withdraw the vote. Raises GossamerError."""
        if self._stewardship.has_stewards:
            check_steward(self._stewardship, "roll it back")
            return self._decide(height)
        try:
            await self.kept.save_vote(height)
        except OSError as error:
            raise GossamerError(
                f"the vote was not saved: {error.strerror}", fix=runtime_fix_for(error)
            ) from error
        self._votes.own_rollback = self.kept.vote
        self._node.publish_heartbeat()
        self._node.changed.notify()

    def undo(self, plan: str, points: int) -> None:
        """Return to the merge after which ``plan`` was replaced, and leave the schedule. Raises GossamerError."""
        if (kept := self.kept.before_change_of(plan)) is None:
            raise cannot_undo()
        digest = results_digest(kept.merge.results)
        self._stewardship.decide(RollBack(height=kept.merge.height, point=points, results=digest))
        self._node.changed.notify()

    def _decide(self, height: int | None, *, repairs: int = 0) -> None:
        if height is not None:
            kept = self.kept.find(height)
            digest = results_digest(kept.merge.results)
            self._stewardship.decide(
                RollBack(height=height, point=kept.point, results=digest, repairs=repairs or UNSET)
            )
        elif self._merger.compliance.pending_rollback and (rollback := self._stewardship.known.rollback):
            self._stewardship.decide(CancelRollBack(number=rollback.decision.number))

    def status(self) -> RollbackStatus:
        tallies = self._votes.rollbacks()
        votes = {target.height: peers for target, peers in tallies if not target.is_repair}
        repair_votes = {target.height: peers for target, peers in tallies if target.is_repair}
        steps = {kept.merge.height: kept.step for kept in self.kept.merges}
        return RollbackStatus(
            merges=[
                KeptMerge(
                    height=height,
                    step=steps.get(height),
                    voters=[*votes.get(height, [])],
                    repair_voters=[*repair_votes.get(height, [])],
                )
                for height in sorted({*steps, *votes, *repair_votes})
            ],
            votes_needed=1 if self._stewardship.has_stewards else self._votes.rollback_quorum(),
            last_height=self._round.rollback_height,
            repairs=self._round.repairs,
            rate_factor=rate_factor(self._round.repairs),
        )

    def _is_wanted(self, kept: Kept) -> bool:
        """Return whether a steward or any voter wants ``kept``, so that the others have time to join in."""
        if rollback := self._merger.compliance.pending_rollback:
            return rollback.height == kept.merge.height
        merge = named(kept.merge)
        targets = (tally.target for tally in self._votes.rollbacks())
        return any((target.height, target.digest) == (merge.height, merge.results) for target in targets)
