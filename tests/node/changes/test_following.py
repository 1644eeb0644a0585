"""Which change of plan a member follows."""

import itertools

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.merge.rules.stewards import decisions_to_carry
from gossamer.gossip.stewards.decisions import ForgedDecision
from gossamer.gossip.stewards.messages import (
    Appoint,
    BlockPeers,
    ChangePlan,
    EndRun,
    LimitPace,
    Notice,
)
from gossamer.gossip.stewards.stewardship import message_of, with_message
from gossamer.netsim.plan.jobs import ONE_EPOCH
from gossamer.netsim.world.world import ed25519_signer
from gossamer.node.estimates.traffic_budget import TrafficBudget
from gossamer.node.rules.following import (
    decided_plan,
    decision_for,
    later_run,
    no_decisions,
    successor_in,
)
from gossamer.training.spec.defaults import fine_tuning_run, for_strangers
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.privacy import PrivacySpec
from gossamer.training.spec.run_spec import (
    SpecError,
    canonical_bytes,
    parse_run_spec,
    plan_hash,
    run_id,
    spec_as_toml,
)
from tests.node.changes.plans import changed, following

FOUNDER, SECOND, VISITOR = (ed25519_signer(0, number) for number in range(3))
OWN_DATA = fine_tuning_run(
    "tales", model=HuggingFaceSpec(lora=LoraSpec()), source="jsonl", parameters=10**8, accelerated=True
)
OWN_DATA = replace(OWN_DATA, schedule=replace(OWN_DATA.schedule, traffic_bytes_max=10**10))
SHARED = replace(OWN_DATA, data=replace(OWN_DATA.data, shared=ONE_EPOCH))
PUBLIC, PRIVATE = for_strangers(SHARED, [FOUNDER.peer]), replace(SHARED, founder=FOUNDER.peer)
PROTECTED = replace(OWN_DATA, privacy=PrivacySpec(epsilon=4.0))


def after(spec, at_s=100.0, **changes):
    return replace(spec, follows=following(spec, at_s), start="0" * 64, **changes)


def plan_of(successor):
    return ChangePlan(rank=successor.follows.rank, spec=canonical_bytes(successor))


def signed(spec, *choices, by=FOUNDER):
    known = no_decisions(spec)
    for choice in choices:
        known = known.deciding(choice, by, 100.0)
    return known


@pytest.mark.parametrize("first", [PUBLIC, PRIVATE], ids=["public", "private"])
def test_every_member_ends_in_the_same_run_in_any_order(first):
    early, late = after(first), after(first, 200.0)
    same_second, deeper = after(first, seed=1), after(late, 300.0)
    for specs, winners in (
        ([early, late], [early]),
        ([early, late, deeper], [deeper]),
        ([early, same_second], [early, same_second]),
    ):
        winner = max(winners, key=run_id)
        decisions = [each for spec in specs for each in signed(first, plan_of(spec)).entries]
        for member, order in itertools.product([first, *specs], itertools.permutations(decisions)):
            known = no_decisions(member)
            for decision in order:
                known = known.verified([decision], VISITOR)
            plan = later_run(member, known)
            assert (successor_in(plan, member) if plan else member) == winner


def test_a_member_that_knows_no_decision_does_not_follow_a_replayed_one():
    middle = after(PUBLIC)
    for member in (after(middle), after(PUBLIC, 50.0)):
        assert (
            later_run(member, no_decisions(member).verified(signed(PUBLIC, plan_of(middle)).entries, VISITOR))
            is None
        )


def test_a_change_of_another_run_of_the_same_steward_is_forged():
    other = replace(PUBLIC, seed=1)
    with pytest.raises(ForgedDecision):
        no_decisions(PUBLIC).verified(signed(other, plan_of(after(other))).entries, VISITOR)


def test_a_steward_that_was_appointed_in_a_missed_run_is_believed():
    middle = after(PUBLIC)
    known = signed(middle, Appoint(peer=SECOND.peer), LimitPace(point=1, points_per_day=1))
    known = known.deciding(plan_of(last := after(middle)), SECOND, 200.0)
    heard = with_message(no_decisions(PUBLIC), message_of(known), VISITOR)
    assert successor_in(later_run(PUBLIC, heard), PUBLIC) == last
    assert heard.latest(LimitPace) is None


def test_the_founder_of_a_private_run_gains_no_other_power():
    known = signed(
        PRIVATE,
        BlockPeers(peers=(VISITOR.peer,)),
        EndRun(in_ms=0),
        Appoint(peer=SECOND.peer),
        Notice(text="a"),
    )
    assert [each.choice for each in known.entries] == [Notice(text="a")]
    assert not signed(PRIVATE, Notice(text="a"), plan_of(after(PRIVATE)), by=VISITOR).entries


def test_merge_records_hold_neither_plans_nor_notices():
    known = signed(PUBLIC, EndRun(in_ms=0), Notice(text="a"), plan_of(after(PUBLIC)))
    [carried] = decisions_to_carry(no_decisions(PUBLIC), known, rolls_back=False).entries
    assert carried.choice == EndRun(in_ms=0)


@pytest.mark.parametrize(
    "successor",
    [
        after(PUBLIC, stewards=(VISITOR.peer,)),
        after(PUBLIC, name="other"),
        after(replace(PUBLIC, seed=1)),
        replace(after(PUBLIC), start=UNSET),
    ],
)
def test_a_successor_with_other_owners_or_without_the_weights_is_refused(successor):
    with pytest.raises(SpecError, match="invalid"):
        successor_in(plan_of(successor), PUBLIC)


def budget(bytes_max):
    return replace(SHARED, schedule=replace(SHARED.schedule, traffic_bytes_max=bytes_max))


def following_plan(spec, plan):
    known = signed(spec, decision_for(plan)).with_plan(canonical_bytes(plan))
    return decided_plan(spec, known)


@pytest.mark.parametrize(
    ("before", "later"),
    [
        (SHARED, replace(SHARED, model=replace(SHARED.model, files="1" * 64, files_bytes=1, parameters=1))),
        (SHARED, budget(10**11)),
        (SHARED, budget(UNSET)),
        (SHARED, OWN_DATA),
        (OWN_DATA, replace(OWN_DATA, data=replace(OWN_DATA.data, held_out_bytes=4096))),
        (PROTECTED, OWN_DATA),
        (PROTECTED, replace(PROTECTED, privacy=PrivacySpec(epsilon=8.0))),
    ],
)
def test_no_change_can_ask_more_of_a_member(before, later):
    before, later = (replace(each, founder=FOUNDER.peer) for each in (before, later))
    assert following_plan(before, replace(later, plan=changed(before).plan)) is None
    with pytest.raises(SpecError, match="invalid"):
        successor_in(plan_of(replace(later, follows=following(before), start="0" * 64)), before)


@pytest.mark.parametrize("first", [PUBLIC, PRIVATE, replace(OWN_DATA, founder=FOUNDER.peer)])
def test_a_plan_keeps_the_id_of_its_run(first):
    plan = changed(changed(first), data=replace(first.data, questions=("Why?",)))
    assert (following_plan(first, plan), run_id(plan)) == (plan, run_id(first))
    assert plan_hash(plan) != plan_hash(first)
    assert following_plan(first, changed(replace(first, seed=1))) is None


def test_a_successor_survives_being_written_as_toml():
    assert run_id(parse_run_spec(spec_as_toml(spec := after(after(PUBLIC))))) == run_id(spec)


def test_a_change_does_not_renew_the_traffic_budget():
    half = replace(PUBLIC, follows=replace(following(PUBLIC), share_left=0.5))
    rates = [
        TrafficBudget.of(spec, 1000).merge_bytes_per_s(spec.share_left * 86_400, 1)
        for spec in (PUBLIC, half, changed(PUBLIC))
    ]
    assert rates == pytest.approx([rates[0]] * 3)
