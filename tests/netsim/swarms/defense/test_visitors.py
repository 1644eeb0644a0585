"""A visitor that holds a majority of the votes can neither end a run with stewards, nor lock its founder out."""

import pytest
import trio
from msgspec.structs import replace

from benchmarks.quality.faulty.forged_branches import BranchForgers
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.stewards.messages import RollBack
from gossamer.netsim.plan.jobs import ONE_EPOCH
from gossamer.netsim.world.forgery import override
from gossamer.node.weights.pacing.speed_limit import LEAD, SHARED_DATA_LEAD
from gossamer.training.spec.sections import TextDataSpec
from tests.netsim.swarms.defense.stewarded_runs import (
    STEP_S,
    admit,
    claim_last_step,
    found_together,
    have_finished,
    head,
    height,
    ignore_stewards,
    is_merged,
    loss,
    mark_as_faulty,
    merges,
    public_run,
    records,
    report,
    rollbacks,
    run,
    stays,
    vote_as_among_friends,
)
from tests.netsim.waiting import until


async def outvoted(world):
    """Return the founder, an honest volunteer, and the visitor's three nodes."""
    founder, volunteer, *visitors = await found_together(world)
    mark_as_faulty(world, visitors)
    return founder, volunteer, visitors


def run_outvoted(script, spec=None):
    run(script, machines=5, spec=spec, checked=False)


def share_of_run(node):
    return head(node).point / node.mode.rules.points


def final_loss_with_twelve_identities(*, asks):
    losses = []

    async def script(world):
        nodes = founder, volunteer, *visitors = await found_together(world)
        for node in visitors if asks else ():
            vote_as_among_friends(node, against=founder)
        await until(lambda: have_finished(*nodes), 120)
        assert head(volunteer).point == founder.mode.rules.points
        assert founder.step == founder.spec.train.steps
        assert not rollbacks(volunteer)
        assert is_merged(founder, volunteer)
        assert not volunteer.contact.reputation.is_banned(founder.contact.local)
        losses.append(loss(founder))

    run(script, machines=14, spec=public_run(steps=16), checked=False)
    return losses[0]


def test_twelve_identities_ask_in_vain_to_finish_to_roll_back_and_to_block_the_founder():
    asked, undisturbed = (final_loss_with_twelve_identities(asks=asks) for asks in (True, False))
    print(f"final loss {asked:.5f}, and {undisturbed:.5f} without the requests")
    assert asked <= 1.02 * undisturbed


@pytest.mark.sweep
def test_visitor_earns_a_majority_with_two_nodes_and_cannot_finish():
    async def script(world):
        [founder] = await found_together(world, 1)
        visitors = await admit(world, 1, 2)
        await until(lambda: len(head(founder).roster) == 3, 400)
        for node in visitors:
            vote_as_among_friends(node, against=founder)
        await merges([founder], 8)
        assert not founder.mode.has_final_merge()

    run(script, machines=3, checked=False)


def test_votes_to_stop_by_patience_do_not_count():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        for node in visitors:
            report(node, stop_or_idle=True)
        await merges([founder, volunteer], 5)
        assert not founder.mode.has_final_merge()

    run_outvoted(script, public_run(patience=10))


def test_stewards_own_curve_ends_the_run_by_patience(monkeypatch):
    async def script(world):
        founder, volunteer = await found_together(world)
        curve = type(founder.mode.recorder.curve)
        monkeypatch.setattr(curve, "is_rising", property(lambda self: self is founder.mode.recorder.curve))
        monkeypatch.setattr(curve, "steps_since_lowest", 10)
        await until(lambda: have_finished(founder, volunteer), 20)
        assert "on a steward's machine" in volunteer.mode.early_stopping.reason

    run(script, machines=2, spec=public_run(patience=10))


@pytest.mark.parametrize("obeys_limit", [True, False])
def test_reports_of_the_last_step_cannot_use_up_the_schedule(obeys_limit):
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        total = founder.spec.train.steps
        for node in visitors:
            claim_last_step(node)
            if not obeys_limit:
                ignore_stewards(node)
        await trio.sleep(30)
        await merges([founder, volunteer], 8)
        assert any(node.mode.has_final_merge() for node in visitors) != obeys_limit
        assert share_of_run(founder) * total < 1.5 * LEAD * trio.current_time() / STEP_S

    run_outvoted(script)


def test_false_token_counts_advance_the_run_only_within_the_limit_and_only_until_a_block(monkeypatch):
    monkeypatch.setattr("gossamer.node.weights.pacing.speed_limit.HELD_WARNING_S", 30.0)

    async def script(world):
        founder, volunteer, visitors = await outvoted(world)

        async def inflated(honest, *arguments):
            contribution = await honest(*arguments)
            return contribution and replace(contribution, weight=10**9)

        for node in visitors:
            override(node.mode.merge_host.contributions.contribute, inflated)
        await until(lambda: "cannot be checked" in str(founder.problems()), 70)
        total = founder.spec.train.steps
        assert share_of_run(founder) * total < 1.5 * SHARED_DATA_LEAD * trio.current_time() / STEP_S
        for node in visitors:
            await founder.set_blocked(node.contact.local, blocked=True)
        await merges([founder, volunteer], 8)
        before = share_of_run(founder) * total
        await trio.sleep(20)
        assert 0 < share_of_run(founder) * total - before < 4 * 20 / STEP_S

    run_outvoted(script, replace(public_run(), data=TextDataSpec(shared=ONE_EPOCH)))


def test_limit_holds_while_the_steward_is_offline():
    async def script(world):
        _, volunteer, visitors = await outvoted(world)
        await world.leave(0)
        for node in visitors:
            ignore_stewards(node)
            claim_last_step(node)
        await until(lambda: have_finished(*visitors), 30)
        await stays(lambda: not volunteer.mode.has_final_merge(), 20)
        founder = await world.start(0)
        await merges([founder, volunteer], 4)
        assert share_of_run(founder) < 0.01

    run_outvoted(script)


def test_branch_that_claims_to_have_finished_does_not_end_the_run():
    forgers = BranchForgers(scale=1.0, inflation=10**6)

    async def script(world):
        world.measures = ["curve"]
        [founder] = await found_together(world, 1)
        for machine in world.machines[1:]:
            machine.corrupt = forgers
            await world.start(machine.number, bootstrap=0)
        await until(lambda: len(forgers.forged) >= 4, 120)
        await merges([founder], 2)
        assert share_of_run(founder) < 0.01

    run(script, machines=4)


def test_majority_cannot_ignore_the_end():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        for node in visitors:
            ignore_stewards(node)
        founder.mode.request_finish(cancel=False)
        await until(lambda: have_finished(founder, volunteer), 200)

    run_outvoted(script)


def test_majority_cannot_ignore_a_rollback():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        for node in visitors:
            ignore_stewards(node)
        await founder.mode.vote_rollback(2)
        await until(lambda: rollbacks(founder) == rollbacks(volunteer) == [2], 200)

    run_outvoted(script)


def test_majority_cannot_carry_out_a_rollback_that_was_withdrawn():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        stewardship = founder.contact.stewardship
        await founder.mode.vote_rollback(2)
        withdrawn = stewardship.known.entries
        await founder.mode.vote_rollback(None)
        for node in visitors:
            ignore_stewards(node)
            node.contact.stewardship.known = node.contact.stewardship.known.including(withdrawn)
            node.changed.notify()
        honest = {founder.contact.local, volunteer.contact.local}
        cut = world.network.split(lambda peer: peer in honest)  # Their next record would have the withdrawal.
        await until(lambda: all(map(rollbacks, visitors)), 30)
        world.network.heal([cut])
        await stays(lambda: not (rollbacks(founder) or rollbacks(volunteer)), 30)
        await merges([founder, volunteer], 3)
        assert not rollbacks(founder)

    run_outvoted(script)


def test_majority_that_invents_a_rollback_is_not_followed():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        first = records(founder)[1]
        invented = RollBack(height=2, point=first.point, results=results_digest(first.results))
        forger = visitors[0].contact.stewardship
        ignore_stewards(visitors[0])
        pretended = type(forger.known)(forger.known.run, (visitors[0].contact.local,))
        [decision] = pretended.deciding(invented, visitors[0].runtime.signer, trio.current_time()).entries
        forger.known = replace_entries(forger.known, replace(decision, steward=founder.contact.local))
        visitors[0].changed.notify()
        await merges([founder, volunteer], 6)
        assert not rollbacks(founder)
        assert "signature" in founder.contact.reputation.offences(visitors[0].contact.local)

    def replace_entries(known, *entries):
        return type(known)(known.run, known.named, entries)

    run_outvoted(script)


def test_founder_that_a_majority_leaves_out_takes_the_run_back_with_blocks():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        victim = founder.contact.local
        for node in visitors:
            ignore_stewards(node)
            override(node.mode.merger.guard.expelled, lambda honest, members: {victim}.intersection(members))
            override(node.mode.merger.attendance.is_established, lambda honest, peer: peer != victim)
        await until(lambda: victim not in visitors[0].mode.merger.chain.current_round.members, 200)
        for node in visitors:
            await founder.set_blocked(node.contact.local, blocked=True)
        await merges([founder, volunteer], 8)
        assert founder.mode.merger.chain.current_round.members == {victim, volunteer.contact.local}

    run_outvoted(script)


def test_majority_that_makes_merges_rare_is_undone_by_blocks():
    async def script(world):
        founder, volunteer, visitors = await outvoted(world)
        for node in visitors:
            report(node, pace=replace(node.heartbeat_of(node.contact.local).pace, interval_s=86_400.0))
            override(node.mode.merger.due, lambda honest, *arguments, **options: None)
        await trio.sleep(10)
        before = height(founder)
        await stays(lambda: height(founder) == before, 20)
        for node in visitors:
            await founder.set_blocked(node.contact.local, blocked=True)
        await merges([founder, volunteer], 4, timeout_s=30)

    run_outvoted(script)
