"""Members' standings in a run with ``merge.robust``, as pure functions of the merge records.

A standing holds how well a member has agreed with the others, and how many of its contributions were accepted.
If newcomers must earn their place, a few contributions that agree with the voters' earn the full weight. A vote takes
many more, because voters judge the others and decide the merges. All windows count rotations.
"""

import statistics
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.merge.messages import Contribution, Standing, Verdict

ACCEPTED_TO_VOTE = 32
"""The accepted contributions after which a newcomer may join the roster."""
PROVEN_STREAK = 4
"""A newcomer is *proven* while it has this many accepted contributions in a row, as a single one may be luck."""
PROVEN_AGREEMENT = 300
"""It also needs this agreement, in thousandths. Updates that were not trained on similar data are near 0."""
ADMISSION_ROUNDS = 16
"""At most one newcomer joins the roster in this many rounds, so that a crowd cannot become a majority at once."""
SHARE_MIN = 1 / 8
"""The share of the full weight that a newcomer starts with."""
NEWCOMERS_SHARE_MAX = 1 / 4
"""All unproven newcomers together weigh at most this share of the other contributors."""
REMEMBERED_ROUNDS = 1024
"""The standing of a member that is not on the roster is dropped this many rounds after its last contribution."""


@dataclass(frozen=True, slots=True)
class Trust:
    """What robust aggregation knows about a contributor besides its values."""

    tokens: int
    """The tokens that it claims to have trained on, without any cap."""
    agreement: int
    streak: int
    share: float
    """The factor on its averaging weight."""
    is_established: bool


def trust_in(
    contributors: Sequence[Contribution],
    standings: Sequence[Standing],
    established: Collection[str],
    proven: Collection[str] = (),
) -> list[Trust]:
    """Return the trust in each contributor. Newcomers that are ``proven`` have their full weight.

    If no contributor is ``established``, the proven ones are treated as if they were, or else all.
    """
    peers = {contribution.peer for contribution in contributors}
    known = {peer: no_standing(peer) for peer in peers} | {standing.peer: standing for standing in standings}
    judges = peers.intersection(established) or peers.intersection(proven) or peers
    shares = {peer: _earned_share(known[peer]) for peer in sorted(peers.difference(judges, proven))}
    scale = min(1.0, NEWCOMERS_SHARE_MAX * (len(peers) - len(shares)) / (sum(shares.values()) or 1.0))
    return [
        Trust(
            tokens=each.weight,
            agreement=known[each.peer].agreement,
            streak=known[each.peer].streak,
            share=scale * shares[each.peer] if each.peer in shares else 1.0,
            is_established=each.peer in judges,
        )
        for each in contributors
    ]


def is_proven(standing: Standing) -> bool:
    return standing.streak >= PROVEN_STREAK and standing.agreement >= PROVEN_AGREEMENT


def no_standing(peer: str) -> Standing:
    return Standing(peer=peer, agreement=0, accepted=0, rejected=0, streak=0, last_height=0)


def _earned_share(standing: Standing) -> float:
    return min(1.0, max(SHARE_MIN, standing.accepted / ACCEPTED_TO_VOTE))


def rejected_by(verdicts: Sequence[Verdict]) -> set[int]:
    """Return the indices of the contributors that at least half of the compared partitions leave out."""
    compared = [verdict for verdict in verdicts if verdict.agreements]
    left_out = Counter(index for verdict in compared for index in {*verdict.too_long, *verdict.opposed})
    return {index for index, count in left_out.items() if 2 * count >= len(compared)}


def next_standings(
    standings: Sequence[Standing],
    contributors: Sequence[Contribution],
    verdicts: Sequence[Verdict],
    *,
    height: int,
    roster: Collection[str],
    rotation: int = 1,
) -> list[Standing]:
    """Return the standings after the merge at ``height``. New tokens earn a member credit once per rotation."""
    after = {standing.peer: standing for standing in standings}
    rejected = rejected_by(verdicts)
    for index, contribution in enumerate(contributors):
        peer = contribution.peer
        before = after.get(peer) or no_standing(peer)
        is_first = (before.last_height - 1) // rotation != (height - 1) // rotation
        earns = is_first and index not in rejected and contribution.weight > 1
        agreements = [verdict.agreements[index] for verdict in verdicts if verdict.agreements]
        after[peer] = Standing(
            peer=peer,
            agreement=int(statistics.median(agreements or [before.agreement])),
            accepted=before.accepted + earns,
            rejected=before.rejected + (index in rejected),
            streak=0 if index in rejected else before.streak + earns,
            last_height=height,
        )
    kept = [
        s
        for s in after.values()
        if s.peer in roster or height - s.last_height <= REMEMBERED_ROUNDS * rotation
    ]
    kept.sort(key=lambda standing: (standing.peer not in roster, -standing.accepted, standing.peer))
    return sorted(kept[: DEFAULT_LIMITS.merge_participants_max], key=lambda standing: standing.peer)


def admitted(
    standings: Sequence[Standing],
    newcomers: Collection[str],
    *,
    height: int,
    proven: Collection[str],
    rotation: int,
) -> list[str]:
    """Return those of the contributing ``newcomers`` that join the roster at ``height``: the best one, or none."""
    if height % (ADMISSION_ROUNDS * rotation):
        return []
    ready = [s for s in standings if s.peer in newcomers and s.accepted >= max(ACCEPTED_TO_VOTE, s.rejected)]
    return (
        [max(ready, key=lambda standing: (standing.peer in proven, standing.accepted)).peer] if ready else []
    )
