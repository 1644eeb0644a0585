"""The rules for a record that combines two branches (docs/PROTOCOL.md, "Combining branches")."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.merge.messages import (
    Ballot,
    BranchHead,
    Combination,
    CommittedRecord,
    Kept,
    MergeRecord,
    RosterEntry,
)
from gossamer.gossip.merge.rules import work
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.fork_choice import contains, dwarfs
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    check_ascending,
    next_left_out,
    next_review,
    require,
)
from gossamer.gossip.messages import BlobRef

COMBINED_COUNT_MAX = 1 << 48
"""Limit on the height and total of a combined branch, so that a forged one cannot exhaust these counters."""
WEIGHT_RATIO_MAX = 4
"""Among strangers, a rival weighs at most this many times the deciding branch, as a fast member does in a merge."""

BranchVerdict = Kept | Literal["other-if-dominant"]
"""What the held-out losses favor. The last value means that the mean does no harm, but the rival alone is better."""


@dataclass(frozen=True, slots=True)
class Combined:
    """A combination and its stored results."""

    combination: Combination
    results: list[BlobRef]


def kept_by(verdict: BranchVerdict, round_: MergeRound, branch: BranchHead) -> Kept:
    """Return what to keep in ``round_``. This side may have merged more work since the evaluation."""
    if verdict != "other-if-dominant":
        return verdict
    return "other" if dwarfs(branch, round_.head) else "both"


def combining_record(
    round_: MergeRound,
    combined: Combined,
    rules: MergeRules,
    *,
    ballot: Ballot,
    founders: Collection[str],
    absent: Sequence[str],
) -> MergeRecord:
    """Return the record of a combination. It continues the counts of both heads.

    No member contributes to it, so none leaves the roster. ``founders`` are as in ``next_roster``.
    """
    kept = combined.combination.kept
    branch = round_.head if is_refusal(combined.combination, rules) else combined.combination.branch
    last_height = {} if round_.voters(absent) else dict.fromkeys(founders, round_.height - 1)
    last_height |= {entry.peer: entry.last_height for entry in round_.roster}
    roster = [RosterEntry(peer=peer, last_height=height) for peer, height in sorted(last_height.items())]
    # Any stranger could claim repairs for a branch, and so lower the run's rate.
    repairs = 0 if rules.distrusts_branches or rules.stewards else branch.repairs or 0
    review = next_review(round_, (), roster, repairs=repairs, rotation=rules.agreed_rotation)
    record = MergeRecord(
        run=round_.run,
        parent=round_.parent,
        height=max(round_.height, branch.height + 1),
        point=combined_point(round_.head, combined.combination, rules),
        ballot=ballot,
        contributors=[],
        results=combined.results,
        moved=list(range(len(round_.results))),
        updates=[],
        roster=roster,
        absent=list(absent),
        participants_total=max(round_.participants_total, branch.participants_total) + 1,
        review=review if rules.robust else UNSET,
        work=work.combined(round_.work, branch.work, kept),
        combines=combined.combination,
    )
    return replace(record, left_out=next_left_out(record, round_))


def is_refusal(combination: Combination, rules: MergeRules) -> bool:
    """Return whether ``combination`` drops a branch that may be forged, and so takes over none of its counts."""
    return rules.distrusts_branches and combination.kept == "own"


def refuses(records: Iterable[CommittedRecord], head: bytes, rules: MergeRules) -> bool:
    """Return whether one of ``records`` is the refusal of ``head``. Their counts do not show that."""
    combinations = (committed.record.combines for committed in records)
    return any(each and each.branch.record == head and is_refusal(each, rules) for each in combinations)


def branch_weights(own: work.Work, other: work.Work, kept: Kept, rules: MergeRules) -> tuple[int, int]:
    """Return what the deciding branch and its rival weigh in their combination."""
    ours, theirs = work.averaging_weights(own, other, kept)
    if rules.distrusts_branches and kept == "both" and theirs >= WEIGHT_RATIO_MAX * ours:
        return 1, WEIGHT_RATIO_MAX
    return ours, theirs


def combined_point(own: BranchHead, combination: Combination, rules: MergeRules) -> int:
    """Return the later point of the two branches, unless it would end a run that should go on.

    An end holds if its branch is kept, and has done the planned work or has half of the members that trained apart.
    Among strangers, a refused branch changes nothing, and a later point counts only if it replaces the own branch.
    The point of a branch with another plan does not count.
    """
    earlier, later = sorted((own, combination.branch), key=lambda head: head.point)
    points = own.points or rules.points
    if is_refusal(combination, rules) or own.points != combination.branch.points:
        return own.point
    if rules.distrusts_branches and combination.kept == "both" and later is not own:
        return own.point
    if not 0 <= earlier.point < points <= later.point:
        return later.point
    is_kept = combination.kept in ("both", "own" if later is own else "other")
    leads = [ended.tokens - going.tokens for ended, going in work.side_by_side(later.work, earlier.work)]
    has_half = sum(lead > 0 for lead in leads) >= sum(lead < 0 for lead in leads)
    return later.point if is_kept and (later.point == points or has_half) else earlier.point


def check_combination(
    record: MergeRecord, combination: Combination, round_: MergeRound, shape: MergeShape
) -> None:
    """Raise RecordRefused unless ``record`` is the one that ``combination`` gives in ``round_``."""
    check_branch_head(combination.branch, shape)
    is_new = not round_.is_genesis and not contains(round_.head, combination.branch)
    require(is_new, "malformed", "a combination with a branch that adds nothing")
    expected = combining_record(
        round_,
        Combined(combination, record.results),
        shape.rules,
        ballot=record.ballot,
        founders=[entry.peer for entry in record.roster],
        absent=record.absent,
    )
    expected = replace(expected, decisions=record.decisions)  # They have rules of their own.
    require(record == expected, "malformed", "a combination that does not follow from its branches")


def check_branch_head(branch: BranchHead, shape: MergeShape) -> None:
    """Raise RecordRefused unless ``branch`` could be combined."""
    require(shape.are_results(branch.results), "shape", "a branch that does not fit the model's shape")
    check_ascending([entry.peer for entry in branch.work], "the members of a branch")
    is_plausible = max(branch.height, branch.point, branch.participants_total) < COMBINED_COUNT_MAX
    require(is_plausible, "malformed", "a branch of an impossible length")
