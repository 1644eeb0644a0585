"""The tokens that each member has contributed to a branch, as pure functions.

A member only ever moves to a branch that contains its own, so these counts form a version vector. Two heads are
therefore enough to tell what each branch has that the other lacks, however old their fork is and however often parts
of them have been combined before.

The list is bounded as in the Space-Saving algorithm: once it is full, every unlisted member counts as having as many
tokens as the smallest entry. No count then ever falls, so a record still contains all of its ancestors.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from gossamer.gossip.merge.messages import WORK_MEMBERS_MAX, WORK_TOKENS_MAX, Kept, MemberWork

Work = Sequence[MemberWork]


def work_of(work: Work, peer: str) -> MemberWork:
    for entry in work:
        if entry.peer == peer:
            return entry
    tokens = min(entry.tokens for entry in work) if len(work) >= WORK_MEMBERS_MAX else 0
    return MemberWork(peer=peer, tokens=tokens, dropped=0)


def side_by_side(first: Work, second: Work) -> Iterator[tuple[MemberWork, MemberWork]]:
    """Yield both entries of every member that either list names, sorted by peer."""
    for peer in sorted({entry.peer for entry in (*first, *second)}):
        yield work_of(first, peer), work_of(second, peer)


def lead(work: Work, over: Work) -> int:
    """Return the tokens of ``work`` that ``over`` lacks: those since their fork."""
    return sum(max(0, own.tokens - other.tokens) for own, other in side_by_side(work, over))


def keeps(work: Work, earlier: Work) -> bool:
    """Return whether the weights of ``work`` hold as many of each member's tokens as those of ``earlier``."""
    pairs = side_by_side(work, earlier)
    return all(now.tokens - now.dropped >= then.tokens - then.dropped for now, then in pairs)


def dropped_tokens(work: Work) -> int:
    return sum(entry.dropped for entry in work)


def with_tokens(work: Work, added: Mapping[str, int]) -> list[MemberWork]:
    entries = {entry.peer: entry for entry in work}
    for peer, tokens in added.items():
        before = work_of(work, peer)
        total = min(before.tokens + tokens, WORK_TOKENS_MAX)
        entries[peer] = MemberWork(peer=peer, tokens=total, dropped=before.dropped)
    return _bounded(entries.values())


def combined(own: Work, other: Work, kept: Kept) -> list[MemberWork]:
    """Return the work of both branches. The lead of one that is not ``kept`` counts as dropped."""
    entries = []
    for ours, theirs in side_by_side(own, other):
        tokens = max(ours.tokens, theirs.tokens)
        dropped = max(ours.dropped, theirs.dropped)
        if kept != "both":
            survivor = ours if kept == "own" else theirs
            dropped = max(dropped, survivor.dropped + tokens - survivor.tokens)
        entries.append(MemberWork(peer=ours.peer, tokens=tokens, dropped=min(dropped, tokens)))
    return _bounded(entries)


def averaging_weights(own: Work, other: Work, kept: Kept) -> tuple[int, int]:
    """Return what each branch weighs in their combination. At least one weight is positive."""
    own_lead, other_lead = _kept_lead(own, other), _kept_lead(other, own)
    if kept == "other":
        return 0, 1
    if kept == "own" or not other_lead:
        return 1, 0
    return own_lead, other_lead


def _kept_lead(work: Work, over: Work) -> int:
    """Like ``lead``, without the tokens that are counted but not in the weights."""
    pairs = side_by_side(work, over)
    return sum(
        max(0, own.tokens - other.tokens - max(0, own.dropped - other.dropped)) for own, other in pairs
    )


def _bounded(entries: Iterable[MemberWork]) -> list[MemberWork]:
    largest = sorted(entries, key=lambda entry: (-entry.tokens, entry.peer))[:WORK_MEMBERS_MAX]
    return sorted(largest, key=lambda entry: entry.peer)
