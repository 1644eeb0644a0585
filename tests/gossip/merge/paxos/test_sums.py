"""A record uses only the sums of its own plan, and a failed plan is followed by a smaller one."""

from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import (
    Ballot,
    Contribution,
    MergeCall,
    MergeOffer,
    MergePlan,
    MergeResults,
    PartitionResult,
    SignedContribution,
)
from gossamer.gossip.merge.paxos.effects import (
    InspectResults,
    ProposerEffect,
    RecomputeSum,
    ReportPeer,
    SendRequest,
)
from gossamer.gossip.merge.paxos.proposer import CALLS_MAX, Liveness, Proposal
from gossamer.gossip.merge.paxos.sums import PlanSums
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.record import MergeRound, owners, sign_contribution
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId
from tests.gossip.merge.paxos.values import PARTITIONS, SHAPE, ref
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.gossip.world import RUN

ROUND = MergeRound.genesis(RUN)


def contribution_of(peer: PeerId) -> SignedContribution:
    inputs = [ref(peer, partition) for partition in range(PARTITIONS)]
    return sign_contribution(
        CheapSigner(peer),
        ROUND,
        Contribution(peer=peer, weight=1, moved=list(range(PARTITIONS)), inputs=inputs),
    )


def sum_of(plan: MergePlan, partition: int) -> BlobRef:
    """Return the correct sum of one partition under one plan."""
    return ref(partition, [contribution.peer for contribution in plan.contributors])


def run_until_inspection(
    proposal: Proposal, effects: list[ProposerEffect], liars: dict[int, PeerId]
) -> list[ProposerEffect]:
    """Answer the proposal's requests until it asks for validation. ``liars`` return wrong sums."""
    plan: MergePlan | None = None
    done: list[ProposerEffect] = []
    while effects:
        effect = effects.pop(0)
        done.append(effect)
        match effect:
            case SendRequest(peer=peer, request=MergeCall(), stage=stage):
                offer = MergeOffer(contribution=contribution_of(peer), accepted=None)
                effects += proposal.on_reply(peer, stage, offer)
            case SendRequest(peer=peer, request=MergePlan() as plan, stage=stage):
                names = [contribution.peer for contribution in plan.contributors]
                owned = owners(plan.parent, names, PARTITIONS, 2)
                results = [
                    PartitionResult(
                        partition=partition,
                        blob=ref("wrong") if liars.get(partition) == peer else sum_of(plan, partition),
                        update=None,
                    )
                    for partition in range(PARTITIONS)
                    if peer in owned[partition]
                ]
                effects += proposal.on_reply(peer, stage, MergeResults(results=results, missing=[]))
            case RecomputeSum(partition=partition):
                assert plan is not None
                right = PartitionResult(partition=partition, blob=sum_of(plan, partition), update=None)
                effects += proposal.on_recomputed(partition, right)
    return done


def proposal_among(names, behind=()):
    return Proposal(
        round_=ROUND,
        ballot=Ballot(attempt=0, proposer=names[0]),
        point=1,
        liveness=Liveness(
            alive=names,
            absent=[],
            select_absent=lambda members: [],
            behind=behind,
        ),
        shape=MergeShape(SHAPE.weights, rules=MergeRules(replicas=2)),
        timeouts=MergeTimeouts(Limits()),
        signer=CheapSigner(names[0]),
    )


def test_losing_every_contribution_is_worth_a_warning():
    proposal = proposal_among([peer_named(0), peer_named(1)])
    record = run_until_inspection(proposal, proposal.start(), {})[-1].record
    failure = proposal.on_inspected(record, {0: None})[-1]
    assert not failure.is_routine
    assert "learning rate" in failure.why


def test_resolved_dispute_does_not_carry_over_to_the_next_plan() -> None:
    names = [peer_named(number) for number in range(5)]
    proposal = proposal_among(names)
    liar = owners(ROUND.parent, names, PARTITIONS, 2)[0][0]
    first = run_until_inspection(proposal, proposal.start(), {0: liar})
    assert [effect.peer for effect in first if isinstance(effect, ReportPeer)] == [liar]
    record = first[-1].record if isinstance(first[-1], InspectResults) else None
    assert record is not None
    assert record.results[0] == ref(0, names)
    # The other partition is unavailable, so its owners are dropped and the remaining inputs are summed again.
    second = run_until_inspection(proposal, proposal.on_inspected(record, {1: None}), {})
    again = second[-1].record if isinstance(second[-1], InspectResults) else None
    assert again is not None
    left = [contribution.peer for contribution in again.contributors]
    assert len(left) == 3
    assert again.results == [ref(partition, left) for partition in range(PARTITIONS)]


def test_sum_that_the_other_owner_cannot_cross_check_is_unusable() -> None:
    names = [peer_named(number) for number in range(5)]
    sums = PlanSums(
        [contribution_of(name) for name in names],
        round_=ROUND,
        moved=range(PARTITIONS),
        shape=MergeShape(SHAPE.weights, rules=MergeRules(replicas=2)),
    )
    owned = owners(ROUND.parent, names, PARTITIONS, 2)
    liar, honest = owned[0]
    for partition, chosen in enumerate(owned):
        for owner in chosen:
            if (partition, owner) != (0, honest):
                result = PartitionResult(partition=partition, blob=ref(partition), update=None)
                sums.add_report(owner, MergeResults(results=[result], missing=[]))
    assert sums.is_complete()
    sums.add_report(honest, MergeResults(results=[], missing=[liar]))
    assert not sums.is_complete()
    assert [contribution.peer for contribution in sums.next_contributors()] == [n for n in names if n != liar]


@given(st.data())
def test_incomplete_plan_is_followed_by_a_smaller_one(data: st.DataObject) -> None:
    names = [peer_named(number) for number in range(data.draw(st.integers(1, 6)))]
    replicas = data.draw(st.integers(1, 3))
    sums = PlanSums(
        [contribution_of(name) for name in names],
        round_=ROUND,
        moved=range(PARTITIONS),
        shape=MergeShape(SHAPE.weights, rules=MergeRules(replicas=replicas)),
    )
    owned = owners(ROUND.parent, names, PARTITIONS, replicas)
    for owner in sorted(sums.owners()):
        if data.draw(st.booleans()):
            continue  # It never answers.
        missing = data.draw(st.lists(st.sampled_from(names), unique=True))
        results = [
            PartitionResult(partition=partition, blob=ref(partition), update=None)
            for partition in range(PARTITIONS)
            if owner in owned[partition] and not missing
        ]
        sums.add_report(owner, MergeResults(results=results, missing=missing))
    if not sums.is_complete():
        assert len(sums.next_contributors()) < len(names)


def test_call_does_not_wait_for_a_member_that_is_catching_up():
    def has_ended(proposal):
        proposal.start()
        for name in names[:2] * CALLS_MAX:
            effects = proposal.on_reply(name, 0, MergeOffer(contribution=None, accepted=None))
        return bool(effects)

    names = list(map(peer_named, range(3)))
    assert not has_ended(proposal_among(names))
    assert has_ended(proposal_among(names, behind=names[2:]))
