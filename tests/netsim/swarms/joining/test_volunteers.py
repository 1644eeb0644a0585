"""A volunteer in a public run waits instead of training on a branch that would be dropped."""

from dataclasses import replace

import pytest
import trio

from gossamer.gossip.membership.states import STUCK
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.netsim.checkers.base import Hook
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.queries import have_one_head, head_of, height_of, wait_for_height
from gossamer.netsim.world.world import stub_signer
from gossamer.node.weights.pacing.speed_limit import RENEWAL_S
from gossamer.node.weights.volunteering import ALONE_S, AWAY_S, SEARCH_PERIODS
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every, simulate, with_merge
from tests.netsim.waiting import until
from tests.sim.departures import contributors, height

PUBLIC = for_strangers(merging_every(12, step_s=3))
SEARCH_S = SEARCH_PERIODS * PUBLIC.merge.period_s
LARGE = QuadraticProblem(dimension=1 << 15)


async def found(world):
    founder, volunteer = await world.start(0), await world.start(1, bootstrap=0)
    await until(lambda: height(world, 1) == 2, 60)
    world.fault_free_since_s = None
    return founder, volunteer


def test_last_volunteer_waits_for_the_next_and_both_carry_the_run_through_the_night():
    async def script(world):
        _, last = await found(world)
        await world.leave(0)
        await trio.sleep(ALONE_S + 10)
        step = last.step
        await trio.sleep(30)
        assert (last.phase, last.step) == ("waiting", step)
        assert "gossamer resume" in last.current_problem()
        await world.start(2, bootstrap=1)
        await until(lambda: last.step > step + 15, 60)
        night = head_of(last)
        founder = await world.start(0)
        await until(lambda: founder.mode.merge_chain().holds(night), 30)

    assert simulate(script, machines=3, spec=PUBLIC, step_s=3) == []


def test_stale_volunteer_and_a_newcomer_first_wait_for_members_with_later_merges():
    async def script(world):
        founder, early = await found(world)
        await world.leave(1)
        await trio.sleep(40)
        await world.leave(0)
        await trio.sleep(AWAY_S)
        stale, newcomer = await world.start(1), await world.start(2, bootstrap=1)
        await trio.sleep(70)
        assert (stale.step, newcomer.step) == (early.step, 0)
        assert "later merges" in newcomer.current_problem()
        await world.start(0)
        await until(lambda: newcomer.step > 3 and stale.step > early.step, 60)
        assert all(node.mode.merge_chain().holds(head_of(founder)) for node in (stale, newcomer))

    assert simulate(script, machines=3, spec=PUBLIC, step_s=3) == []


def has_forked(node):
    return any(each.record.combines for each in node.mode.merge_chain().records())


async def lose_founder(world):
    await found(world)
    await world.start(2, bootstrap=0)
    await world.start(3, bootstrap=0)
    await until(lambda: len(contributors(world, 0)) == 4, 90)
    await world.leave(0)
    await until(lambda: len(contributors(world, 1)) == 3, 90)


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_two_stale_volunteers_go_on_from_the_later_of_their_merges(order):
    async def script(world):
        await lose_founder(world)
        await world.leave(1)
        await trio.sleep(40)
        last = world.machines[2].node
        await world.leave(3)
        await world.leave(2)
        await trio.sleep(AWAY_S)
        first = await world.start(order[0])
        await trio.sleep(2 * SEARCH_S)
        assert "waits for another member" in first.current_problem()
        nodes, before = [first, await world.start(order[1])], height_of(last)
        await until(lambda: height_of(first) > before and len(contributors(world, 1)) == 2, SEARCH_S + 60)
        assert all(node.mode.merge_chain().holds(head_of(last)) and not has_forked(node) for node in nodes)

    assert simulate(script, machines=4, spec=PUBLIC, step_s=3) == []


def test_stale_members_do_not_wait_if_no_member_is_missing():
    async def script(world):
        await found(world)
        world.kill(0)
        world.kill(1)
        await trio.sleep(AWAY_S)
        nodes = await world.start_all()
        await until(lambda: all(node.phase == "training" for node in nodes), SEARCH_S / 3)

    assert simulate(script, machines=2, spec=PUBLIC, step_s=3) == []


def test_founder_that_wakes_up_catches_up_before_it_merges():
    async def script(world):
        founder, volunteer = await found(world)
        await world.start(2, bootstrap=0)
        await until(lambda: height(world, 2) and len(contributors(world, 2)) == 3, 90)
        await trio.sleep(2)
        with world.asleep(0):
            await trio.sleep(120)
        before, cut = height_of(founder), world.network.split(lambda peer: peer == founder.contact.local)
        await trio.sleep(SEARCH_S / 2)  # Its network takes a while to come up.
        assert height_of(founder) == before < height_of(volunteer)
        world.network.heal([cut])
        await until(lambda: len(contributors(world, 1)) == 3, 90)
        assert not has_forked(volunteer)

    assert simulate(script, machines=3, spec=PUBLIC, step_s=3) == []


async def merge_without_delivery(world):
    """Cut the only voter off from two volunteers, and let it decide one more merge."""
    founder = await world.start(0)
    await until(lambda: height(world, 0), 60)
    volunteers = [await world.start(number, bootstrap=0) for number in (1, 2)]
    await until(lambda: len(contributors(world, 0)) == 3, 90)
    await trio.sleep(2)
    world.fault_free_since_s = None
    world.network.split(lambda peer: peer == founder.contact.local)
    await until(lambda: height_of(founder) > height_of(volunteers[0]), 60)
    return founder, volunteers


def test_founder_that_slept_before_it_delivered_a_merge_gives_that_merge_up():
    async def script(world):
        founder, volunteers = await merge_without_delivery(world)
        with world.asleep(0):
            await until(lambda: height_of(volunteers[0]) > height_of(founder) + 20, 900)
        world.network.heal()
        await until(lambda: len(contributors(world, 1)) == 3, 120)
        assert not any(map(has_forked, volunteers))
        assert founder.mode.merge_host.progress.discarded.total() > 0

    assert simulate(script, machines=3, spec=PUBLIC, step_s=3, problem=LARGE) == []


def test_steward_that_ends_a_merge_after_a_sleep_does_not_hold_the_run_back_to_it():
    async def script(world):
        founder = await world.start(0)
        await until(lambda: height(world, 0), 60)
        volunteers = [await world.start(number, bootstrap=0) for number in (1, 2)]
        await until(lambda: len(contributors(world, 0)) == 3, 90)
        await trio.sleep(RENEWAL_S)
        world.fault_free_since_s = None
        await founder.mode.merge_chain().extended.wait()
        await trio.sleep(2)
        world.network.split(lambda peer: peer == founder.contact.local)
        with world.asleep(0):
            await trio.sleep(400)
        await trio.sleep(1)
        # With a large model, a step and the adoption of the last merge would still be under way.
        founder.steps_per_s, founder.mode.pace._adopted_height = 1 / 3, 0
        founder.changed.notify()
        await trio.sleep(5)
        world.network.heal()
        point_max = founder.contact.stewardship.point_max(founder.mode.shape.rules.points)
        assert point_max >= volunteers[0].mode.schedule.points_passed
        await until(lambda: len(contributors(world, 1)) == 3, 120)
        assert not any(map(has_forked, volunteers))

    spec = for_strangers(PUBLIC, [stub_signer(1, 0).peer])
    assert simulate(script, machines=3, spec=spec, step_s=3) == []


def test_restarted_volunteers_soon_give_up_a_merge_that_neither_has_received():
    async def script(world):
        founder, _ = await merge_without_delivery(world)
        for number in range(3):
            world.kill(number)
        path = f"{RECORDS}/{head_of(founder).hex()}"
        for machine in world.machines[1:]:  # The record has arrived, but not its weights.
            await machine.disk.write_atomic(path, await world.machines[0].disk.read(path))
        await trio.sleep(AWAY_S)
        world.network.heal()
        nodes = [await world.start(number) for number in (1, 2)]
        for merger in (node.mode.merger for node in nodes):  # A state would take days, as a large one does.
            merger._limits = replace(merger._limits, merge_bytes_per_s_min=1)
        await until(lambda: all(height_of(node) > height_of(founder) for node in nodes), 900)
        assert not nodes[0].mode.merge_chain().holds(head_of(founder))

    assert simulate(script, machines=3, spec=PUBLIC, step_s=3, problem=LARGE) == []


def test_founder_that_finds_no_member_trains_alone_after_a_while():
    async def script(world):
        await found(world)
        await world.leave(1)
        await world.leave(0)
        await trio.sleep(AWAY_S)
        founder = await world.start(0)
        await trio.sleep(SEARCH_S - 10)
        assert founder.phase == "waiting"
        assert "later merges" in founder.current_problem()
        before = height_of(founder)
        await until(lambda: height_of(founder) > before + 1, 90)

    assert simulate(script, machines=2, spec=PUBLIC, step_s=3) == []


def test_head_of_a_stale_steward_counts_against_other_branches():
    async def script(world):
        founder, *_ = await world.start_all()
        await until(lambda: height(world, 2) == 2, 60)
        world.fault_free_since_s = None
        for number in range(3):
            world.kill(number)
        await trio.sleep(AWAY_S)
        founder, volunteer = await world.start(0), await world.start(1)
        await trio.sleep(SEARCH_S / 2)
        assert founder.mode.volunteering.is_stale
        assert founder.mode.standby.stale() == {volunteer.contact.local}
        assert not volunteer.mode.standby.stale()

    spec = for_strangers(PUBLIC, [stub_signer(1, 0).peer])
    assert simulate(script, machines=3, spec=spec, step_s=3) == []


def test_volunteer_trains_alone_if_its_user_insists():
    async def script(world):
        _, volunteer = await found(world)
        assert not volunteer.mode.train_alone()
        await world.leave(0)
        await until(lambda: volunteer.phase == "waiting", 40)
        assert volunteer.mode.train_alone()
        before = height(world, 1)
        await until(lambda: height(world, 1) > before + 1, 90)

    assert simulate(script, machines=2, spec=PUBLIC, step_s=3) == []


def test_stale_volunteers_combine_the_branch_of_a_founder_that_defers_to_them():
    async def script(world):
        world.measures = ["curve"]
        founder, *_ = await world.start_all()
        await until(lambda: height(world, 2) == 2, 60)
        world.fault_free_since_s = None
        world.network.split(lambda peer: peer == founder.contact.local)
        await until(lambda: height(world, 0) > 2 and height(world, 1) > 2, 200)
        for number in range(3):
            await world.leave(number)
        await trio.sleep(AWAY_S)
        world.network.heal()
        nodes = await world.start_all()
        await until(lambda: have_one_head(nodes), 60)

    assert simulate(script, machines=3, spec=PUBLIC, step_s=3) == []


def test_lone_volunteer_does_not_decide_the_first_merge():
    async def script(world):
        founder, volunteer = await world.start_all()
        await until(lambda: volunteer.step > 0, 30)
        world.fault_free_since_s = None
        world.network.split(lambda peer: peer == founder.contact.local)
        await trio.sleep(90)
        assert height(world, 1) == 0 < height(world, 0)

    assert simulate(script, machines=2, spec=with_merge(PUBLIC, wait_s_max=30), step_s=3) == []


def test_lone_volunteer_merges_only_at_the_end_of_a_deadline():
    async def script(world):
        _, volunteer = await found(world)
        await world.leave(0)
        await until(lambda: volunteer.phase == "waiting", 40)
        before = height(world, 1)
        volunteer.mode.request_finish(cancel=False, in_s=120)
        await until(volunteer.mode.has_final_merge, 240)
        assert height(world, 1) <= before + 2

    assert simulate(script, machines=2, spec=PUBLIC, step_s=3) == []


def test_founder_that_wakes_up_does_not_report_that_it_is_stuck():
    async def script(world):
        founder = await world.start(0)
        await wait_for_height(founder, 1)
        states = []
        Hook(founder.mode.heartbeat, print).after(lambda beat, _: states.append(beat.state))
        with world.asleep(0):
            await trio.sleep(1800)
        await trio.sleep(10)
        assert states
        assert STUCK not in states

    simulate(script, machines=1, spec=PUBLIC, step_s=3, checked=False)


def test_only_voter_serves_its_last_merge_until_a_volunteer_holds_it():
    async def script(world):
        founder = await world.start(0)
        await until(lambda: height(world, 0), 60)
        volunteer = await world.start(1, bootstrap=0)
        await until(lambda: len(contributors(world, 0)) == 2, 60)
        world.fault_free_since_s = None
        merge_bytes = sum(founder.mode.shape.weights)
        world.network.set_bandwidth(
            world.machines[0].peer, up_bytes_per_s=merge_bytes / 10, down_bytes_per_s=1e6
        )
        await world.leave(0)
        assert head_of(volunteer) == head_of(founder)
        await until(lambda: not volunteer.mode.merger.is_behind, 1)

    assert simulate(script, machines=2, spec=PUBLIC, step_s=3, problem=LARGE) == []
