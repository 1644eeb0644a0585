"""The rules by which merge records carry out the stewards' decisions, as pure functions.

A record holds the decisions that are in force, and never older ones than its parent. It takes up a rollback only by
being that rollback, so each happens once. It takes up a plan only where neither that nor the parent's has ended.
"""

import math
from collections.abc import Sequence

from blake3 import blake3

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    electorate,
    repairs_of,
    require,
    restored_height,
)
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.decisions import Decisions, ForgedDecision, plan_among
from gossamer.gossip.stewards.messages import Announcement, RollBack
from gossamer.p2p.identity.keys import Signer


def results_digest(results: Sequence[BlobRef]) -> bytes:
    """Return BLAKE3 over the roots of a merge's results."""
    return blake3(b"".join(ref.root for ref in results)).digest()


def decisions_in(record: MergeRecord, rules: MergeRules) -> Decisions:
    """Return the decisions of a record, whose signatures this does not check."""
    return Decisions(record.run, rules.stewards, record.decisions or (), rules.first_run, rules.founder)


def new_rollback(before: Decisions, after: Decisions) -> RollBack | None:
    """Return the rollback in ``after``, unless ``before`` has carried it out or superseded it."""
    rollback = before.including(after.entries).rollback
    return rollback.choice if rollback and rollback != before.rollback else None


def decisions_to_carry(parent: Decisions, known: Decisions, *, rolls_back: bool) -> Decisions:
    """Return the decisions of a new record: all that are ``known``, except a rollback that it does not carry out."""
    pending = None if rolls_back else new_rollback(parent, known)
    binding = (each for each in known.entries if not isinstance(each.choice, Announcement))
    return parent.including(each for each in binding if each.choice is not pending)


def open_points(round_: MergeRound, decisions: Decisions, rules: MergeRules) -> float:
    """Return the point below which a record with ``decisions`` must stay, because it takes up a plan."""
    if (plan := decisions.plan) is None or plan == plan_among(round_.decisions):
        return math.inf
    return min(plan.points, round_.points or rules.points or plan.points)


def point_with(point: int, round_: MergeRound, decisions: Decisions, rules: MergeRules) -> int:
    """Return the point of a record that would have ``point``. If either plan has ended, it reopens the run."""
    limit = open_points(round_, decisions, rules)
    if decisions.plan and round_.point >= limit:
        return min(point, round_.point, decisions.plan.point)
    return point if point < limit else round_.point


def check_signed(record: MergeRecord, parent: Decisions, signer: Signer) -> Decisions:
    """Return the record's decisions. Raises RecordRefused unless stewards made them, and they cover ``parent``."""
    try:
        decisions = parent.verified(record.decisions or (), signer)
    except ForgedDecision as error:
        raise RecordRefused("signature", error.what) from error
    is_current = decisions.entries == (record.decisions or ()) and record.decisions != ()
    require(is_current, "malformed", "a record whose decisions are outdated, or not those of stewards")
    return decisions


def check_decisions(record: MergeRecord, round_: MergeRound, rules: MergeRules, signer: Signer) -> bool:
    """Raise RecordRefused unless ``record`` does what its decisions say, and nothing that would need another.

    Return whether it is a decided rollback. Only that, or taking up a plan, may go back to an earlier merge point.
    """
    parent = round_.decisions_under(rules)
    decisions = check_signed(record, parent, signer)
    is_sound = record.point == point_with(record.point, round_, decisions, rules)
    is_sound &= not record.combines or decisions.plan == parent.plan
    require(is_sound, "malformed", "a record that may not take up a plan")
    if rules.stewards:
        involved = electorate(record, round_).union(each.peer for each in record.contributors)
        require(decisions.blocked.isdisjoint(involved), "malformed", "a record with a member that is blocked")
        ends_early = record.point > max(round_.point, round_.points or rules.points) and not record.combines
        require(bool(decisions.end) or not ends_early, "malformed", "an end that no steward has decided")
    restores = restored_height(record)
    if rollback := new_rollback(parent, decisions):
        point = point_with(min(rollback.point, round_.point), round_, decisions, rules)
        expected = rollback.height, rollback.results, point
        is_carried_out = (restores, results_digest(record.results), record.point) == expected
        is_carried_out &= repairs_of(record) == max(round_.repairs, rollback.repairs or 0)
        require(is_carried_out, "malformed", "a record that does not carry out its rollback")
    else:
        is_allowed = not rules.stewards or restores in (0, round_.height - 1)
        require(is_allowed, "malformed", "a rollback that no steward has decided")
        is_onward = record.combines or record.point >= point_with(round_.point, round_, decisions, rules)
        require(bool(is_onward), "malformed", "a record that goes back to an earlier merge point")
    return rollback is not None
