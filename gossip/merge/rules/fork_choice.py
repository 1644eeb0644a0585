"""Compares the heads of two branches, as pure functions. Both sides of a fork must arrive at the same answers."""

from gossamer.gossip.merge.messages import BranchHead, MergeRecord
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.gossip.merge.rules.work import Work, lead, side_by_side

DOMINANT_RATIO = 16
"""Against a branch that is this many times as long, a mean wastes far more work than dropping the short one."""


def outranks(participants: int, head: bytes, over_participants: int, over_head: bytes) -> bool:
    """Return whether ``head`` has more total participants or, failing that, the lower hash.

    A record always outranks its ancestors.
    """
    return participants > over_participants or (participants == over_participants and head < over_head)


def supersedes(head: BranchHead, other: BranchHead) -> bool:
    """Return whether a member at ``other`` should move to ``head``. If neither should move, they are rivals."""
    if lead(other.work, head.work):
        return False
    if lead(head.work, other.work):
        return True
    return outranks(head.participants_total, head.record, other.participants_total, other.record)


def contains(head: BranchHead, other: BranchHead) -> bool:
    return head.record == other.record or supersedes(head, other)


def dwarfs(head: BranchHead, other: BranchHead) -> bool:
    return lead(head.work, other.work) > DOMINANT_RATIO * lead(other.work, head.work)


def decides_over(head: MergeRecord, other: MergeRecord) -> bool:
    """Return whether the side at ``head`` combines the two branches. Of two different heads, exactly one does.

    It is the side with more voters that the other has left out, which is the majority at the fork if there was one.
    Next comes the side with more voters. These numbers do not grow with the branches, which matters because each side
    sees the other's head late.
    """
    strength = _strength(head, other)
    other_strength = _strength(other, head)
    if strength != other_strength:
        return strength > other_strength
    if _leads_first(other.work or (), head.work or ()):
        return False
    return _leads_first(head.work or (), other.work or ()) or record_hash(head) < record_hash(other)


def voters_at(head: MergeRecord) -> set[str]:
    return {entry.peer for entry in head.roster}.difference(head.absent)


def _strength(head: MergeRecord, other: MergeRecord) -> tuple[int, int]:
    voters = voters_at(head)
    return len(voters.intersection(other.left_out or ())), len(voters)


def _leads_first(work: Work, other: Work) -> bool:
    """Return whether ``work`` leads in the first entry that differs. That stays so while both branches grow."""
    pairs = list(side_by_side(work, other))
    return [own.tokens for own, _ in pairs] > [theirs.tokens for _, theirs in pairs]
