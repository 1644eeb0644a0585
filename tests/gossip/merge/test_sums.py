"""A record uses only the sums of its own plan, and a failed plan is followed by a smaller one."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.limits import Limits
from gossamer.gossip.merge.blob_sizes import MergeRules
from gossamer.gossip.merge.effects import Ask, Effect, Inspect, Presence, Recompute, Suspect
from gossamer.gossip.merge.messages import (
    Ballot,
    Contribution,
    MergeCall,
    MergeOffer,
    MergePlan,
    MergeResults,
    PieceResult,
    SignedContribution,
)
from gossamer.gossip.merge.proposer import Proposal
from gossamer.gossip.merge.record import Link, owners, sign_contribution
from gossamer.gossip.merge.sums import Sums
from gossamer.gossip.merge.timeouts import MergePace
from gossamer.gossip.messages import ShardRef
from gossamer.p2p.transport import PeerId
from tests.gossip.merge.test_interleavings import PIECES, SHAPE, ref
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.gossip.world import RUN

ROUND = Link.genesis(RUN)


def contribution_of(peer: PeerId) -> SignedContribution:
    inputs = [ref(peer, piece) for piece in range(PIECES)]
    return sign_contribution(
        CheapSigner(peer), ROUND, Contribution(peer=peer, weight=1, moved=list(range(PIECES)), inputs=inputs)
    )


def sum_of(plan: MergePlan, piece: int) -> ShardRef:
    """Return the correct sum of one partition under one plan."""
    return ref(piece, [contribution.peer for contribution in plan.contributors])


def run_until_inspection(proposal: Proposal, effects: list[Effect], liars: dict[int, PeerId]) -> list[Effect]:
    """Answer the proposal's requests until it asks for validation. ``liars`` return wrong sums."""
    plan: MergePlan | None = None
    done: list[Effect] = []
    while effects:
        effect = effects.pop(0)
        done.append(effect)
        match effect:
            case Ask(peer=peer, request=MergeCall(), stage=stage):
                offer = MergeOffer(contribution=contribution_of(peer), accepted=None)
                effects += proposal.answered(peer, stage, offer)
            case Ask(peer=peer, request=MergePlan() as plan, stage=stage):
                names = [contribution.peer for contribution in plan.contributors]
                owned = owners(plan.parent, names, PIECES, 2)
                results = [
                    PieceResult(
                        piece=piece,
                        shard=ref("wrong") if liars.get(piece) == peer else sum_of(plan, piece),
                        update=None,
                    )
                    for piece in range(PIECES)
                    if peer in owned[piece]
                ]
                effects += proposal.answered(peer, stage, MergeResults(results=results, missing=[]))
            case Recompute(piece=piece):
                assert plan is not None
                right = PieceResult(piece=piece, shard=sum_of(plan, piece), update=None)
                effects += proposal.recomputed(piece, right)
    return done


def test_resolved_dispute_does_not_carry_over_to_the_next_plan() -> None:
    names = [peer_named(number) for number in range(5)]
    proposal = Proposal(
        round_=ROUND,
        ballot=Ballot(attempt=0, proposer=names[0]),
        point=1,
        presence=Presence(alive=names, absent=[], select_absent=lambda members: []),
        rules=MergeRules(SHAPE, replicas=2, period_s=60.0),
        timeouts=MergePace(Limits()),
        signer=CheapSigner(names[0]),
    )
    liar = owners(ROUND.parent, names, PIECES, 2)[0][0]
    first = run_until_inspection(proposal, proposal.start(), {0: liar})
    assert [effect.peer for effect in first if isinstance(effect, Suspect)] == [liar]
    record = first[-1].record if isinstance(first[-1], Inspect) else None
    assert record is not None
    assert record.results[0] == ref(0, names)
    # The other partition is unavailable, so its owners are dropped and the remaining inputs are summed again.
    second = run_until_inspection(proposal, proposal.inspected(record, {1: None}), {})
    again = second[-1].record if isinstance(second[-1], Inspect) else None
    assert again is not None
    left = [contribution.peer for contribution in again.contributors]
    assert len(left) == 3
    assert again.results == [ref(piece, left) for piece in range(PIECES)]


def test_sum_that_the_other_owner_cannot_cross_check_is_unusable() -> None:
    names = [peer_named(number) for number in range(5)]
    sums = Sums(
        [contribution_of(name) for name in names], round_=ROUND, moved=range(PIECES), shape=SHAPE, replicas=2
    )
    owned = owners(ROUND.parent, names, PIECES, 2)
    liar, honest = owned[0]
    for piece, chosen in enumerate(owned):
        for owner in chosen:
            if (piece, owner) != (0, honest):
                result = PieceResult(piece=piece, shard=ref(piece), update=None)
                sums.take(owner, MergeResults(results=[result], missing=[]))
    assert sums.complete()
    sums.take(honest, MergeResults(results=[], missing=[liar]))
    assert not sums.complete()
    assert [contribution.peer for contribution in sums.reliable()] == [n for n in names if n != liar]


@given(st.data())
def test_incomplete_plan_is_followed_by_a_smaller_one(data: st.DataObject) -> None:
    names = [peer_named(number) for number in range(data.draw(st.integers(1, 6)))]
    replicas = data.draw(st.integers(1, 3))
    sums = Sums(
        [contribution_of(name) for name in names],
        round_=ROUND,
        moved=range(PIECES),
        shape=SHAPE,
        replicas=replicas,
    )
    owned = owners(ROUND.parent, names, PIECES, replicas)
    for owner in sorted(sums.owners()):
        if data.draw(st.booleans()):
            continue  # It never answers.
        missing = data.draw(st.lists(st.sampled_from(names), unique=True))
        results = [
            PieceResult(piece=piece, shard=ref(piece), update=None)
            for piece in range(PIECES)
            if owner in owned[piece] and not missing
        ]
        sums.take(owner, MergeResults(results=results, missing=missing))
    if not sums.complete():
        assert len(sums.reliable()) < len(names)
