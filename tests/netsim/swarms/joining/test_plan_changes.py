"""Members follow a change of plan by themselves, and only one that a steward has signed."""

import dataclasses

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.stewards.decisions import Decisions, plan_among
from gossamer.gossip.stewards.messages import KnownDecisions, UsePlan
from gossamer.netsim.learners.quadratic import quadratic_marks
from gossamer.netsim.world import changes
from gossamer.netsim.world.crash_injection import at_operation
from gossamer.netsim.world.queries import (
    global_weights_of,
    have_one_model,
    unmerged_tokens_of,
)
from gossamer.netsim.world.signer import machine_peer
from gossamer.node.home.hours import Hours
from gossamer.node.peers.stewards import appoint, notice_of, post_notice
from gossamer.node.planning.remaining_run import with_steps
from gossamer.node.rules.following import decision_for
from gossamer.node.weights.defense.kept_merges import KeptMerges
from gossamer.node.weights.defense.rollback import Rollbacks
from gossamer.node.weights.plans import PlanSwitch
from gossamer.training.spec.run_spec import plan_hash, run_id
from tests.netsim.checked_world import MARKED_PROBLEM, MARKS, PROBLEM, SPEC, caught, merging_every, simulate
from tests.netsim.swarms.defense.stewarded_runs import (
    SEED,
    STEP_S,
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


def is_in(node, spec):
    has_merge = height(node) and plan_among(head(node).decisions or ()) == decision_for(spec)
    return has_merge and node.mode.trainer.spec == spec


async def nodes_in(world, spec, *numbers):
    """Return the nodes of these machines once each has entered the plan ``spec``, and has a merge that names it."""
    machines = [world.machines[number] for number in numbers]
    await until(lambda: all(each.node and is_in(each.node, spec) for each in machines), 600)
    return [each.node for each in machines]


def marks_in(world, weights):
    return quadratic_marks(MARKS, world.spec, MARKED_PROBLEM.dimension).found_in(weights)


@pytest.mark.parametrize("plan", [public_run, private_run])
def test_member_follows_two_changes_after_the_founder_has_left(plan):
    async def script(world):
        founder, *_ = await found_together(world)
        await world.leave(3)
        post_notice(founder.contact.stewardship, "a book")
        [founder] = await nodes_in(world, await changes.change(founder), 0)
        last = await changes.change(founder, lambda spec: with_steps(spec, 60))
        await nodes_in(world, last, 0, 1, 2)
        await world.leave(0)
        await world.start(3)
        nodes = await nodes_in(world, last, 1, 2, 3)
        await until(lambda: have_finished(*nodes), 300)
        assert have_one_model(nodes)
        assert notice_of(nodes[2].contact.stewardship).text == "a book"
        assert {each.peer for each in head(nodes[0]).work} == {each.peer for each in world.machines}

    run(script, 4, plan())


def test_steps_before_and_after_a_change_add_up_to_the_plan():
    async def script(world):
        founder, _ = await found_together(world)
        await until(lambda: founder.step > 40, 90)
        spec = await changes.change(founder)
        assert (spec.train.steps, run_id(spec)) == (100, run_id(world.spec))
        assert 30 <= spec.first_step <= founder.step + 1
        assert spec.optimizer.warmup_steps == 0 or SPEC.optimizer.warmup_steps > 40

    run(script, 2, private_run(100))


@pytest.mark.parametrize("how", ["online", "slow to load", "killed", "outside its hours"])
def test_unmerged_steps_reach_the_model_of_the_next_plan(how):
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
        spec = await changes.change(founder)
        if how == "slow to load":
            await until(lambda: world.machines[1].spec == spec)
            world.kill(1)
        founder, _ = await nodes_in(world, spec, 0, 2)
        await merges([founder], 1, 300)
        if how != "online":
            world.machines[1].hours = Hours.parse("00:05-23:00") if how == "outside its hours" else None
            await world.start(1)
        if how == "outside its hours":
            await until(lambda: world.machines[1].spec == spec, 60)
            assert world.machines[1].node.pause.is_active
            await until(lambda: not world.machines[1].node.pause.is_active, 300, poll_s=10)
        await until(lambda: marks.found_in(global_weights_of(founder))[unmerged].all(), 300, poll_s=2)

    run(script, 3, private_run(merge_s=40), has_marks=True)


async def change_twice_and_undo_twice(world):
    await world.start_all()
    nodes = [each.node for each in world.machines]
    for step in (changes.change, changes.change, changes.undo, changes.undo):
        await merges(nodes, 1, 200)
        await trio.sleep(10)
        await nodes_in(world, await step(nodes[0]), 0, 1)
    assert [each.node for each in world.machines] == nodes, "no node has restarted"
    await merges(nodes, 1, 200)
    world.core = (0, 1)
    await trio.sleep(60)


def at_the_change(alter):
    """Return a ``PlanSwitch._enter`` after which ``alter`` has changed the steps that a member has not merged."""

    async def enter(switch, plan, plain=PlanSwitch._enter):
        await plain(switch, plan)
        host = switch._node.mode.merge_host
        switch._trainer.add(None, alter(switch._trainer.read() - host.global_weights, host.global_weights))

    return enter


def last_kept(merges, _):
    return [kept for kept in merges.merges if kept.plans][-1]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("owner", "method", "fault", "checker"),
    [
        (PlanSwitch, "_enter", PlanSwitch._enter, None),
        (PlanSwitch, "_enter", at_the_change(lambda steps, _: -steps), "conservation"),
        (PlanSwitch, "_enter", at_the_change(lambda steps, _: steps), "conservation"),
        (PlanSwitch, "_enter", at_the_change(lambda _, merged: merged), "conservation"),
        (Rollbacks, "undo", lambda *_: None, "plans"),
        (KeptMerges, "before_change_of", last_kept, "plans"),
    ],
    ids=[
        "none",
        "lost steps",
        "steps count twice",
        "merged steps return",
        "no rollback",
        "the wrong weights",
    ],
)
def test_the_checkers_see_a_fault_across_changes(monkeypatch, owner, method, fault, checker):
    monkeypatch.setattr(owner, method, fault)
    options = {"seed": SEED, "step_s": STEP_S, "has_marks": True}
    failures = simulate(change_twice_and_undo_twice, machines=2, spec=private_run(merge_s=40), **options)
    assert checker in caught(failures) if checker else failures == []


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
        [founder] = await nodes_in(world, await changes.change(founder), 0)
        assert not marks.found_in(global_weights_of(founder))[apart].any()
        world.switch_on(1)
        await until(lambda: marks.found_in(global_weights_of(founder))[apart].all(), 300, poll_s=2)
        await nodes_in(world, founder.spec, 0, 1)

    run(script, 2, private_run(merge_s=20), has_marks=True)


@pytest.mark.parametrize("plan", [public_run, private_run])
def test_an_undo_also_reaches_a_member_that_has_missed_it(plan):
    async def script(world):
        founder, member, _ = await found_together(world)
        await founder.mode.wait_settled()
        before = global_weights_of(founder)
        await nodes_in(world, await changes.change(founder), 0, 1, 2)
        await merges([founder, member], 2)
        await world.leave(2)
        undone = marks_in(world, global_weights_of(founder)) & ~marks_in(world, before)
        back = await changes.undo(founder)
        await nodes_in(world, back, 0, 1)
        await world.start(2)
        await merges(await nodes_in(world, back, 0, 1, 2), 2, 300)
        assert undone.sum() >= 4
        assert not marks_in(world, global_weights_of(founder))[undone].any()

    run(script, 3, plan(), has_marks=True)


@pytest.mark.parametrize("steps", [20, 100])
def test_a_change_that_meets_a_finished_run_reopens_it(steps):
    async def script(world):
        founder, *others = await found_together(world)
        cut = world.network.split(lambda peer: peer == founder.contact.local)
        spec = await changes.change(founder, lambda spec: with_steps(spec, steps))
        await world.leave(0)
        await until(lambda: have_finished(*others), 3000, poll_s=2)
        world.network.heal([cut])
        await world.start(0)
        nodes = await nodes_in(world, spec, 0, 1, 2)
        await until(lambda: have_finished(*nodes) and have_one_model(nodes), 3000, poll_s=2)
        assert head(nodes[1]).point == decision_for(spec).points

    run(script, 3, private_run(60), checked=False)


def test_one_of_two_conflicting_changes_wins_everywhere_and_keeps_the_steps_of_the_other():
    async def script(world):
        world.measures = ["curve"]  # A branch of strangers counts only after an evaluation.
        founder, _, steward, _ = await found_together(world)
        appoint(founder.contact.stewardship, steward.contact.local)
        await until(lambda: steward.contact.stewardship.is_steward)
        side = {each.peer for each in world.machines[:2]}
        cut = world.network.split(lambda peer: peer in side)
        await idle(120)
        plans = [
            await changes.change(node, lambda spec, steps=steps: with_steps(spec, steps))
            for node, steps in ((founder, 7000), (steward, 5000))
        ]
        await until(lambda: [each.spec for each in world.machines] == [plans[0]] * 2 + [plans[1]] * 2)
        await trio.sleep(10)
        for node in (founder, steward):
            await node.mode.merge_now(600)
        trained = [merged_tokens(node, node) for node in (founder, steward)]
        world.network.heal([cut])
        await merges(await nodes_in(world, max(plans, key=plan_hash), 0, 1, 2, 3), 8, 300)
        assert merged_tokens(founder, steward) > trained[0]
        assert merged_tokens(steward, founder) > trained[1]

    def merged_tokens(member, judge):
        return sum(
            each.tokens - each.dropped for each in head(judge).work if each.peer == member.contact.local
        )

    run(script, 4, checked=False, problem=dataclasses.replace(PROBLEM, heterogeneity=0.0))


def test_a_visitor_cannot_change_the_plan_and_a_replay_moves_nobody_back():
    async def script(world):
        founder, visitor, _ = await found_together(world)
        with pytest.raises(GossamerError, match="only a steward"):
            await changes.change(visitor)
        forged = UsePlan(rank=9, plan=bytes(32), step=0, point=0, steps=1, points=1)
        own = Decisions(run_id(world.spec), (visitor.contact.local,)).deciding(
            forged, visitor.contact.signer, 0
        )
        stolen = replace(own.entries[0], steward=founder.contact.local)
        for decision in (own.entries[0], stolen):
            visitor.contact.stewardship._message = lambda sent=decision: KnownDecisions(
                decisions=(sent,), run=own.run
            )
            await visitor.contact.stewardship.exchange(world.machines[2].peer)
        await stays(lambda: not world.machines[2].node.spec.plan, 5)
        world.kill(1)

        await nodes_in(world, await changes.change(founder), 0)
        old = founder.contact.stewardship.known
        last = await changes.change(founder)
        nodes = await nodes_in(world, last, 0, 2)
        nodes[1].contact.stewardship.learn(old.entries)
        await merges(nodes, 2)
        assert nodes[1].spec == last

    run(script, 3, checked=False)


def test_member_that_is_killed_while_it_follows_goes_on_to_the_next_plan():
    async def script(world):
        founder, other, _ = await found_together(world)
        await world.leave(2)
        await merges([founder, other], 3)
        middle = await changes.change(founder)
        founder, _ = await nodes_in(world, middle, 0, 1)
        await world.start(2)
        await until(lambda: world.machines[2].spec == middle)
        world.kill(2)
        last = await changes.change(founder)
        await nodes_in(world, last, 0, 1)
        world.switch_on(2)
        await nodes_in(world, last, 2)

    run(script, 3)


@pytest.mark.parametrize("operation", range(0, 16, 3))
def test_a_power_cut_during_the_change_of_the_founder_splits_nobody(operation):
    async def script(world):
        await found_together(world)
        disk = world.machines[0].disk
        at_operation(disk, disk.operations + 1 + operation, "after", lambda: world.power_cut(0))
        await world.as_process(0, changes.change)
        await trio.sleep(8)
        disk.on_effect = None
        if not world.machines[0].wanted:
            world.switch_on(0)
        await trio.sleep(30)
        if not world.machines[0].spec.plan:
            await changes.change(world.machines[0].node)
            await until(lambda: world.machines[0].spec.plan)
        await merges(await nodes_in(world, world.machines[0].spec, 0, 1), 1)

    run(script, 2, private_run())
