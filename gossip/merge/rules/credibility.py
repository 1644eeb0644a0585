"""Whether the members of a rival branch can have done the work that it claims, as pure functions.

Anyone can sign a branch, and a combination that keeps it takes over its counts, by which the run ends. Strangers
therefore compare those counts with what their own branch has gained in the same time.
"""

import statistics
from collections.abc import Collection, Sequence

from gossamer.gossip.merge.messages import BranchHead, MergeRecord
from gossamer.gossip.merge.rules.work import Work, side_by_side, work_of

SPEED_FACTOR_MAX = 8
"""A member is believed to have trained this many times as much as the median voter. Honest cards differ that much."""
COUNTER_LEAD_MAX = 1 << 24
"""A branch may be this many merges or contributions ahead: more than any run has, and too few to exhaust a counter."""


def is_credible(branch: BranchHead, followers: Collection[str], own: Sequence[MergeRecord]) -> bool:
    """``own`` are this node's retained records, oldest first. Only ``followers`` that they know are believed."""
    head = own[-1]
    if (
        max(branch.height - head.height, branch.participants_total - head.participants_total)
        > COUNTER_LEAD_MAX
    ):
        return False
    believed = sum(_gain_without(peer, own) for peer in known_members(head).intersection(followers))
    return 0 < _claimed(branch.work, head.work or ()) <= SPEED_FACTOR_MAX * believed


def known_members(head: MergeRecord) -> set[str]:
    """Return the voters, and the members with a contribution that has passed the defenses."""
    standings = head.review.standings if head.review else []
    return {entry.peer for entry in head.roster} | {each.peer for each in standings if each.accepted}


def _claimed(work: Work, over: Work) -> int:
    return sum(
        max(0, theirs.tokens - ours.tokens) + max(0, theirs.dropped - ours.dropped)
        for theirs, ours in side_by_side(work, over)
    )


def _gain_without(peer: str, own: Sequence[MergeRecord]) -> float:
    """Return the tokens of the median voter, from the last record that credited ``peer`` to the head."""
    now, *earlier = (record.work or () for record in reversed(own))
    credited = work_of(now, peer)
    then = next((work for work in earlier if work_of(work, peer) != credited), ())
    voters = {entry.peer for entry in own[-1].roster} - {peer}
    gains = [new.tokens - old.tokens for new, old in side_by_side(now, then) if new.peer in voters]
    return statistics.median([gain for gain in gains if gain > 0] or [0])
