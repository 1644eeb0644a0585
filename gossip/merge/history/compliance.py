"""Decides whether this member may follow a valid record, given what it knows of the stewards' decisions.

The rules (``rules.stewards``) have no clock, and cannot see that a record omits a new decision. Unlike an objection,
this check never gives way to a majority: its members become rivals, and the others go on without them. If they were
only cut off, or a clock is wrong, that is a fork which heals like any other.
"""

from collections.abc import Sequence

import trio

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import RecordRefused
from gossamer.gossip.merge.rules.stewards import decisions_in, decisions_to_carry, new_rollback
from gossamer.gossip.stewards.decisions import Decisions, ForgedDecision, plan_among
from gossamer.gossip.stewards.messages import CancelRollBack, RollBack
from gossamer.gossip.stewards.stewardship import Stewardship

CLOCK_SLACK_S = 10.0
"""How far a proposer's view of the time may be ahead of this member's."""
GRACE_S, GRACE_MERGES = 60.0, 4
"""Records may omit a decision for this long and this many times, because it takes time to spread."""


class Compliance:
    def __init__(self, stewardship: Stewardship, chain: MergeChain, rules: MergeRules) -> None:
        self.stewardship = stewardship
        self._chain = chain
        self._rules = rules
        self._neglected = 0
        """How often in a row the head has moved to a record that neglects a decision."""
        self._neglected_since_s = 0.0

    @property
    def carried(self) -> Decisions:
        """The decisions of this node's head."""
        return self._chain.current_round.decisions_under(self._rules)

    @property
    def pending_rollback(self) -> RollBack | None:
        """The rollback that is decided, and that this node's branch has yet to carry out."""
        rollback = new_rollback(self.carried, self.stewardship.known)
        return rollback if rollback and rollback.height < self._chain.current_round.height else None

    @property
    def has_pending_plan(self) -> bool:
        """True if a plan is decided that this node's branch has yet to take up."""
        return self.stewardship.known.plan != plan_among(self._chain.current_round.decisions)

    def learn_from(self, record: MergeRecord) -> None:
        """Raises RecordRefused if a decision is forged."""
        try:
            self.stewardship.learn(record.decisions or ())
        except ForgedDecision as error:
            raise RecordRefused("signature", error.what) from error

    def allows(self, point: int) -> bool:
        """Return whether the run may have reached the merge point ``point`` by now."""
        point_max = self.stewardship.point_max(self._rules.last_point, CLOCK_SLACK_S)
        return point <= max(self._chain.current_round.point, point_max)

    def is_rollback(self, record: MergeRecord) -> bool:
        """Return whether a valid record of the current round carries out the pending rollback."""
        rollback = self.pending_rollback
        return rollback is not None and rollback == new_rollback(
            self.carried, decisions_in(record, self._rules)
        )

    def undoes_rollback(self, record: MergeRecord) -> bool:
        """Return whether the branch of ``record`` has missed a rollback that this node's branch has carried out."""
        return new_rollback(decisions_in(record, self._rules), self.carried) is not None

    def refusal(self, branch: Sequence[MergeRecord]) -> str:
        """Return why this member must not move to the last of ``branch``, or an empty string. Raises RecordRefused."""
        if not self.stewardship.has_deciders:
            return ""
        self.learn_from(branch[-1])
        if not decisions_in(branch[-1], self._rules).covers(self.carried.entries):
            return "it goes back to older decisions of the stewards"
        return self.disobedience(branch)

    def disobedience(self, branch: Sequence[MergeRecord]) -> str:
        """Like ``refusal``, for a rival branch, which may lack the decisions that were made during the fork."""
        if not self.allows(branch[-1].point):
            return "it is further along the schedule than the stewards allow"
        if self._has_withdrawn_rollback(branch):
            return "it carries out a rollback that was withdrawn"
        is_overdue = (
            self._neglected >= GRACE_MERGES and trio.current_time() > self._neglected_since_s + GRACE_S
        )
        return "it ignores a decision of the stewards" if is_overdue and self._neglects(branch[-1]) else ""

    def _has_withdrawn_rollback(self, branch: Sequence[MergeRecord]) -> bool:
        """A withdrawal comes too late if this node's branch has already carried the rollback out."""
        if (cancel := self.stewardship.known.latest(CancelRollBack)) is None:
            return False
        rollbacks = filter(None, (decisions_in(record, self._rules).rollback for record in branch))
        own = self.carried.rollback
        return any(each.decision.number == cancel.choice.number and each != own for each in rollbacks)

    def moved_to(self, record: MergeRecord) -> None:
        if not self._neglected:
            self._neglected_since_s = trio.current_time()
        self._neglected = self._neglected + 1 if self._neglects(record) else 0

    def _neglects(self, record: MergeRecord) -> bool:
        """A rollback counts only while its steward is there to supply the weights."""
        stewardship, carried = self.stewardship, decisions_in(record, self._rules)
        if stewardship.ends_in_s() == 0 and not self._rules.is_last_point(record.point):
            return True
        rolls_back = self.pending_rollback is not None and stewardship.is_rollback_supplied
        return decisions_to_carry(carried, stewardship.known, rolls_back=rolls_back) is not carried
