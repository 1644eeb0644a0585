"""Members follow a change of plan by themselves, and only one that a steward has signed."""

import pytest
import torch
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.messages import HOLD_S, ChangePlan, HoldMerges, KnownDecisions
from gossamer.netsim.learners.quadratic import quadratic_marks
from gossamer.netsim.world import moving
from gossamer.netsim.world.crash_injection import at_operation
from gossamer.netsim.world.queries import global_weights_of, have_one_model, unmerged_tokens_of
from gossamer.netsim.world.signer import machine_peer
from gossamer.node.changes import carrying
from gossamer.node.changes.carrying import Carrier
from gossamer.node.home.hours import Hours
from gossamer.node.peers.stewards import appoint, notice_of, post_notice
from gossamer.node.planning.remaining_run import with_steps
from gossamer.node.rules.following import following
from gossamer.node.rules.plans import changes_of, credit_before
from gossamer.node.weights.drivers import FOLLOWING_S_MAX
from gossamer.node.weights.mode import WeightsMode
from gossamer.training.spec.run_spec import canonical_bytes, run_id
from tests.netsim.checked_world import MARKED_PROBLEM, MARKS, SPEC, caught, merging_every, simulate
from tests.netsim.swarms.defense.stewarded_runs import (
    SEED,
    STEP_S,
    admit,
    found_together,
    have_finished,
    head,
    height,
    merges,
    public_run,
    run,
    stays,
)
from tests.netsim.waiting import idle, until


def private_run(steps=100_000, merge_s=4):
    spec = replace(SPEC, init="shared", train=replace(SPEC.train, steps=steps), founder=machine_peer(SEED, 0))
    return merging_every(merge_s, spec, step_s=STEP_S)


async def nodes_in(world, spec, *numbers):
    """Return the nodes of these machines once each has a merge of the run ``spec``."""
    machines = [world.machines[number] for number in numbers]
    await until(lambda: all(each.node and each.spec == spec and height(each.node) for each in machines), 600)
    return [each.node for each in machines]


@pytest.mark.parametrize("plan", [public_run, private_run])
def test_member_follows_two_changes_after_the_founder_has_left(plan):
    async def script(world):
        founder, *_ = await found_together(world)
        await world.leave(3)
        post_notice(founder.contact.stewardship, "a book")
        [founder] = await nodes_in(world, await moving.change(founder), 0)
        last = await moving.change(founder, lambda spec: with_steps(spec, 60))
        await nodes_in(world, last, 0, 1, 2)
        await world.leave(0)
        await world.start(3)
        nodes = await nodes_in(world, last, 1, 2, 3)
        await until(lambda: have_finished(*nodes), 300)
        assert have_one_model(nodes)
        assert notice_of(nodes[2].contact.stewardship).text == "a book"
        assert {each.peer for each in last.earlier.members} == {each.peer for each in world.machines}

    run(script, 4, plan(), may_change=True)


def test_steps_before_and_after_a_change_add_up_to_the_plan():
    async def script(world):
        founder, _ = await found_together(world)
        await until(lambda: founder.step > 40, 90)
        spec = await moving.change(founder)
        assert spec.train.steps + head(founder).point * spec.exchange.every_steps == 100
        assert spec.optimizer.warmup_steps == 0 or SPEC.optimizer.warmup_steps > 40

    run(script, 2, private_run(100), may_change=True)


@pytest.mark.parametrize("how", ["online", "slow to load", "killed", "outside its hours"])
def test_unmerged_steps_reach_the_model_of_the_next_run(how):
    """The steps are found by their marks in the weights."""

    async def script(world):
        await world.start_all()
        founder, member, _ = nodes = [each.node for each in world.machines]
        await until(lambda: all(height(node) for node in nodes) and unmerged_tokens_of(member), 200)
        await trio.sleep(10)
        await member.mode.checkpointer.take()
        marks = quadratic_marks(MARKS, world.spec, MARKED_PROBLEM.dimension)
        unmerged = marks.found_in(member.mode.trainer.read()) & ~marks.found_in(global_weights_of(member))
        assert unmerged.sum() >= 4
        if how in ("killed", "outside its hours"):
            world.kill(1)
        spec = await moving.change(founder)
        if how == "slow to load":
            await until(lambda: world.machines[1].spec == spec)
            world.kill(1)
        founder, _ = await nodes_in(world, spec, 0, 2)
        await until(lambda: height(founder) >= 2, 300)
        if how != "online":
            assert not (marks.found_in(global_weights_of(founder)) & unmerged).all()
            world.machines[1].hours = Hours.parse("00:05-23:00") if how == "outside its hours" else None
            await world.start(1)
        if how == "outside its hours":
            await until(lambda: world.machines[1].spec == spec and world.machines[1].node)
            assert world.machines[1].node.pause.is_active
            await until(lambda: not world.machines[1].node.pause.is_active, 300, poll_s=10)
        await until(lambda: marks.found_in(global_weights_of(founder))[unmerged].all(), 300, poll_s=2)

    run(script, 3, private_run(merge_s=40), may_change=True, has_marks=True)


async def change_with_unmerged_steps(world):
    await world.start_all()
    founder = world.machines[0].node
    await until(lambda: height(founder) >= 1, 200)
    await trio.sleep(20)
    await merges(await nodes_in(world, await moving.change(founder), 0, 1), 1, 200)
    world.core = (0, 1)
    await trio.sleep(100)


async def from_zeros(mode, hold=WeightsMode.hold_merges):
    round_, weights = await hold(mode)
    return round_, torch.zeros_like(weights)


async def no_steps(*_, **__):
    return None


@pytest.mark.parametrize(
    ("owner", "method", "fault", "checkers"),
    [
        (WeightsMode, "hold_merges", WeightsMode.hold_merges, set()),
        (WeightsMode, "hold_merges", from_zeros, {"moves", "marks"}),
        (Carrier, "_steps", no_steps, {"marks"}),
    ],
    ids=["no fault", "a start from zeros", "dropped steps"],
)
def test_the_checkers_see_across_a_change(monkeypatch, owner, method, fault, checkers):
    monkeypatch.setattr(owner, method, fault)
    options = {"seed": SEED, "step_s": STEP_S, "has_marks": True, "may_change": True}
    failures = simulate(change_with_unmerged_steps, machines=2, spec=private_run(merge_s=40), **options)
    assert caught(failures) == checkers


@pytest.mark.parametrize("has_forked", [False, True])
def test_a_branch_that_was_apart_reaches_the_next_plan(has_forked):
    async def script(world):
        founder, friend = await found_together(world)
        await world.leave(0)
        await merges([friend], 2, 600)
        await world.leave(1)
        marks = quadratic_marks(MARKS, world.spec, MARKED_PROBLEM.dimension)
        apart = marks.found_in(global_weights_of(friend)) & ~marks.found_in(global_weights_of(founder))
        assert apart.sum() >= 4
        founder = await world.start(0)
        await until(lambda: height(founder))
        await merges([founder], int(has_forked), 600)
        [founder] = await nodes_in(world, await moving.change(founder), 0)
        assert not marks.found_in(global_weights_of(founder))[apart].any()
        world.switch_on(1)
        await until(lambda: marks.found_in(global_weights_of(founder))[apart].all(), 300, poll_s=2)
        await merges([friend := world.machines[1].node], 1, 600)
        unsent = friend.mode.trainer.read() - global_weights_of(friend)
        assert not marks.visible_in(unsent.abs())[apart[marks.marks]].any()

    run(script, 2, private_run(merge_s=20), may_change=True, has_marks=True)


def test_a_member_that_falls_asleep_while_it_follows_saves_its_steps():
    async def script(world):
        await world.start_all()
        founder, member = (each.node for each in world.machines)
        await until(lambda: height(founder) and height(member), 200)
        world.machines[1].compute.suspend()  # Its checkpoint has to wait for the running step.
        spec = await moving.change(founder)
        await until(lambda: member.is_stopping, 60)
        await trio.sleep(10)
        with world.asleep(1):
            await trio.sleep(FOLLOWING_S_MAX + 100)
        await trio.sleep(1)
        world.machines[1].compute.resume()
        await until(lambda: world.machines[1].spec == spec, 60)
        assert member.checkpoints.step == member.mode.trainer.step
        assert member.mode.save_failure() is None

    run(script, 2, private_run(merge_s=40), may_change=True)


def test_an_undo_drops_the_undone_plan_and_keeps_the_steps_of_a_member_that_missed_it():
    async def script(world):
        await world.start_all()
        founder, _, away = nodes = [each.node for each in world.machines]
        await until(lambda: all(height(node) for node in nodes) and unmerged_tokens_of(away), 200)
        await trio.sleep(10)
        await away.mode.checkpointer.take()
        marks = quadratic_marks(MARKS, world.spec, MARKED_PROBLEM.dimension)
        missed = marks.found_in(away.mode.trainer.read()) & ~marks.found_in(global_weights_of(away))
        world.kill(2)
        bad = await moving.change(founder)
        founder, member = await nodes_in(world, bad, 0, 1)
        await trio.sleep(10)
        undone = marks.found_in(member.mode.trainer.read()) & ~marks.found_in(world.machines[1].start)
        back = await moving.undo(founder)
        assert (back.start, credit_before(back)) == (bad.start, credit_before(bad))
        assert [each.undoes or None for each in changes_of(back)] == [None, run_id(world.spec).hex()]
        world.switch_on(2)
        founder, *_ = await nodes_in(world, back, 0, 1, 2)
        await until(lambda: marks.found_in(global_weights_of(founder))[missed].all(), 300, poll_s=2)
        assert undone.sum() >= 4
        assert not marks.found_in(global_weights_of(founder))[undone].any()

    run(script, 3, private_run(merge_s=40), may_change=True, has_marks=True)


def test_members_keep_their_standing_and_a_block_holds():
    async def script(world):
        founder, voter, blocked = await found_together(world, 3)
        [late] = await admit(world, 3)
        await founder.set_blocked(blocked.contact.local, blocked=True)
        await merges([founder, voter, late], 6)
        spec = await moving.change(founder)
        earned = {each.peer: each.accepted for each in head(founder).review.standings}
        founder, *_ = nodes = await nodes_in(world, spec, 0, 1, 3)
        await merges(nodes, 1)
        assert founder.mode.merger.chain.current_round.members == {founder.contact.local, voter.contact.local}
        standings = {each.peer: each.accepted for each in head(founder).review.standings}
        assert standings[late.contact.local] > earned[late.contact.local] > height(founder)
        assert founder.contact.stewardship.known.blocked == {blocked.contact.local}

    run(script, 4, checked=False)


def test_the_earlier_of_two_conflicting_changes_wins_everywhere_and_keeps_the_steps_of_the_other(monkeypatch):
    async def script(world):
        founder, _, steward, _ = await found_together(world)
        appoint(founder.contact.stewardship, steward.contact.local)
        await until(lambda: steward.contact.stewardship.is_steward)
        side = {each.peer for each in world.machines[:2]}
        cut = world.network.split(lambda peer: peer in side)
        await idle(120)
        first = await moving.change(steward, lambda spec: with_steps(spec, 5000))
        second = await moving.change(founder, lambda spec: with_steps(spec, 7000))
        await until(lambda: [each.spec for each in world.machines] == [second, second, first, first])
        losers = await nodes_in(world, second, 0, 1)
        await merges(losers, 8)
        assert (trained := merged_tokens(losers[0], losers[0])) > 0
        world.network.heal([cut])
        nodes = await nodes_in(world, first, 0, 1, 2, 3)
        await merges(nodes, 2)
        assert merged_tokens(nodes[0], nodes[3]) > trained
        assert 0 < min(shares) <= max(shares) < 1

    def merged_tokens(member, judge):
        return sum(each.tokens for each in head(judge).work if each.peer == member.contact.local)

    def branch_lead(*arguments, plain=carrying.branch_lead):
        lead, share = plain(*arguments)
        shares.extend([share] if lead else [])
        return lead, share

    shares = []
    monkeypatch.setattr(carrying, "branch_lead", branch_lead)
    run(script, 4, checked=False)


def test_a_visitor_cannot_change_the_plan_and_a_replay_moves_nobody_back():
    async def script(world):
        founder, visitor, _ = await found_together(world)
        with pytest.raises(GossamerError, match="only a steward"):
            await moving.change(visitor)
        follows = following(world.spec, founder.mode.merger.chain.current_round, 0)
        forged = ChangePlan(rank=follows.rank, spec=canonical_bytes(replace(world.spec, follows=follows)))
        own = Decisions(run_id(world.spec), (visitor.contact.local,)).deciding(
            forged, visitor.contact.signer, 0
        )
        stolen = replace(own.entries[0], steward=founder.contact.local)
        for decision in (own.entries[0], stolen):
            visitor.contact.stewardship._message = lambda sent=decision: KnownDecisions(
                decisions=(sent,), run=own.run
            )
            await visitor.contact.stewardship.exchange(world.machines[2].peer)
        await stays(lambda: world.machines[2].node and not world.machines[2].node.is_stopping, 5)
        world.kill(1)

        old = founder.contact.stewardship
        [founder] = await nodes_in(world, await moving.change(founder), 0)
        last = await moving.change(founder)
        nodes = await nodes_in(world, last, 0, 2)
        nodes[1].contact.stewardship.learn(old.known.lasting)
        await merges(nodes, 2)
        assert not nodes[1].is_stopping

    run(script, 3, checked=False)


def test_member_that_lacks_the_weights_of_a_replaced_plan_goes_on_to_the_next():
    async def script(world):
        founder, other, _ = await found_together(world)
        await world.leave(2)
        await merges([founder, other], 3)
        middle = await moving.change(founder)
        founder, _ = await nodes_in(world, middle, 0, 1)
        await world.start(2)
        await until(lambda: world.machines[2].spec == middle)
        world.kill(2)
        last = await moving.change(founder)
        await nodes_in(world, last, 0, 1)
        world.switch_on(2)
        await nodes_in(world, last, 2)

    run(script, 3, may_change=True)


def test_merges_resume_if_the_steward_dies_before_it_decides():
    async def script(world):
        founder, *others = await found_together(world)
        founder.contact.stewardship.decide(HoldMerges())
        await trio.sleep(5)
        world.kill(0)
        held = height(others[0])
        await idle(HOLD_S - 20)
        assert height(others[0]) == held
        await merges(others, 2, 200)

    run(script, 3, private_run(), checked=False)


@pytest.mark.parametrize("operation", range(0, 36, 3))
def test_a_power_cut_during_the_move_of_the_founder_splits_nobody(operation):
    async def script(world):
        await found_together(world)
        disk = world.machines[0].disk
        at_operation(disk, disk.operations + 1 + operation, "after", lambda: world.power_cut(0))
        await world.as_process(0, moving.change)
        await trio.sleep(8)
        disk.on_effect = None
        if not world.machines[0].wanted:
            world.switch_on(0)
        await trio.sleep(30)
        if not world.machines[0].spec.follows:
            await moving.change(world.machines[0].node)
            await until(lambda: world.machines[0].spec.follows)
        await merges(await nodes_in(world, world.machines[0].spec, 0, 1), 1)

    run(script, 2, private_run(), may_change=True)
