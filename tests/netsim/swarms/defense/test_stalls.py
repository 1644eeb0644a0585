"""No single member can stall a run, and both sides are told why merges go on without it."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import CallRefused
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import (
    discarded_tokens_of,
    head_of,
    head_record_of,
    last_merge_of,
    merge_count_of,
    merged_tokens_of,
    voters_of,
    wait_for_height,
)
from gossamer.netsim.world.trainer import trainer_of
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.waiting import idle, until
from tests.sim.departures import height

FRIENDS = merging_every(12, step_s=3)


def run(script, spec=FRIENDS, machines=2, **options):
    assert simulate(script, machines=machines, spec=spec, step_s=3, **options) == []


def contributors(node):
    return len(head_record_of(node).contributors)


async def founder_and_two_volunteers(world):
    founder = await world.start(0)
    await until(lambda: height(world, 0), 60)
    volunteers = [await world.start(number, bootstrap=0) for number in (1, 2)]
    await until(lambda: contributors(founder) == 3, 60)
    return founder, *volunteers


def test_pair_goes_on_without_a_full_disk_and_takes_it_back():
    async def script(world):
        healthy, sick = await world.start_all()
        await until(lambda: height(world, 1) == 2, 60)
        disk, world.fault_free_since_s = world.machines[1].disk, None
        capacity, disk.capacity_bytes = disk.capacity_bytes, 0
        await until(lambda: height(world, 0) == 5, 150)
        assert f"{sick.contact.local[-8:]} cannot write to its disk" in str(healthy.problems())
        assert "No space left" in str(sick.problems())
        disk.capacity_bytes = capacity
        await until(lambda: contributors(healthy) == 2, 60)
        await until(lambda: not healthy.problems(), 10)
        assert not discarded_tokens_of(sick)

    run(script)


def test_pair_goes_on_without_a_hung_device():
    async def script(world):
        healthy, sick = await world.start_all()
        await trio.sleep(30)
        world.machines[1].compute.suspend()
        world.fault_free_since_s, before = None, height(world, 0)
        await until(lambda: height(world, 0) > before + 1, 200)
        assert sick.contact.local[-8:] in healthy.mode.arrivals.problem
        await until(lambda: "the others go on without it" in sick.mode.merger.warning, 150)

    run(script)


@pytest.mark.parametrize("fault", ["disk", "device"])
def test_member_with_an_evident_fault_says_so_however_long_merges_may_take(fault):
    async def script(world):
        _, sick = await world.start_all()
        await until(lambda: height(world, 1) == 2, 60)
        world.fault_free_since_s = None
        override(sick.mode.merger.watchdog._timeouts.silence_s, lambda *_: 1000.0)
        world.kill(0)
        if fault == "disk":
            world.machines[1].disk.capacity_bytes = 0
        else:
            world.machines[1].compute.suspend()
        sick.mode.merger.merge_now()
        await until(lambda: sick.mode.merger.watchdog.is_stuck, 210)

    run(script)


@pytest.mark.system
def test_volunteers_name_the_only_voter_that_cannot_merge_and_then_replace_it():
    async def script(world):
        founder, first, second = await founder_and_two_volunteers(world)
        world.machines[0].disk.capacity_bytes, world.fault_free_since_s = 0, None
        await until(lambda: f"overdue: member {founder.contact.local[-8:]}" in first.mode.merger.warning, 160)
        await until(lambda: min(height(world, 1), height(world, 2)) > height(world, 0) + 1, 150)
        assert contributors(second) == 2

    run(script, for_strangers(FRIENDS), machines=3)


@pytest.mark.parametrize("keeper_can_store", [True, False])
def test_volunteers_go_on_beside_a_keeper_when_the_founder_hangs_between_merges(keeper_can_store):
    async def script(world):
        world.machines[1].trains = False
        founder = await world.start(0)
        keeper = await world.start(1, bootstrap=0)
        await until(lambda: height(world, 0), 120)
        volunteer = await world.start(2, bootstrap=0)
        await until(lambda: contributors(founder) == 2, 120)
        await trio.sleep(7)
        assert voters_of(founder) == {
            founder.contact.local,
            keeper.contact.local,
        }
        world.fault_free_since_s = None
        world.machines[0].compute.suspend()
        if not keeper_can_store:
            world.machines[1].disk.capacity_bytes = 0
        tokens = volunteer.tokens
        await until(lambda: merged_tokens_of(volunteer) > tokens, 900)

    run(script, for_strangers(merging_every(30, step_s=3)), machines=3)


def test_volunteer_keeps_up_when_one_of_two_voters_has_a_full_disk():
    async def script(world):
        healthy, sick = await world.start(0), await world.start(1, bootstrap=0)
        await until(lambda: height(world, 1) == 2, 60)
        volunteer = await world.start(2, bootstrap=1)
        await until(lambda: contributors(healthy) == 3, 60)
        assert voters_of(healthy) == {healthy.contact.local, sick.contact.local}
        world.machines[1].disk.capacity_bytes, world.fault_free_since_s = 0, None
        await until(lambda: height(world, 2) > height(world, 1) + 1, 400)
        await until(lambda: head_of(volunteer) == head_of(healthy) and contributors(healthy) == 2, 60)

    run(script, for_strangers(FRIENDS), machines=3)


def test_member_combines_the_branch_of_a_larger_side_that_cannot_merge():
    async def script(world):
        alone, *_ = await world.start_all()
        await until(lambda: height(world, 0) == 1, 60)
        own, *others = (machine.peer for machine in world.machines)
        world.network.cut([own], others)
        world.fault_free_since_s = None
        await until(lambda: contributors(alone) == 1, 200)
        for machine in world.machines[1:]:
            machine.disk.capacity_bytes = 0
        world.network.heal()
        await until(lambda: any(each.record.combines for each in alone.mode.merge_chain().records()), 400)

    run(script, machines=3)


async def lose_the_only_holder_during_the_download(world):
    await world.start(0)
    await until(lambda: height(world, 0) == 4, 90)
    world.network.set_bandwidth(world.machines[0].peer, up_bytes_per_s=4e3, down_bytes_per_s=1e6)
    friend = await world.start(1, bootstrap=0)
    await until(lambda: friend.mode.merges.arrival, 60)
    world.power_cut(0)
    return friend


def test_lone_newcomer_neither_trains_nor_merges_until_the_only_holder_returns():
    async def script(world):
        friend = await lose_the_only_holder_during_the_download(world)
        world.fault_free_since_s = None
        await trio.sleep(10)
        before = friend.step, head_of(friend)
        await idle(300)
        assert (friend.step, head_of(friend)) == before
        assert any("keeps what it has downloaded" in problem for problem in friend.problems())
        world.network.set_bandwidth(world.machines[0].peer, up_bytes_per_s=1e6, down_bytes_per_s=1e6)
        await world.start(0)
        await until(lambda: contributors(friend) == 2, 300)
        assert not any(each.record.combines for each in friend.mode.merge_chain().records())

    run(script, problem=QuadraticProblem(dimension=8192))


def test_newcomers_begin_a_young_run_again_if_its_only_holder_is_gone():
    async def script(world):
        friend = await lose_the_only_holder_during_the_download(world)
        await world.start(2, bootstrap=1)
        await until(lambda: last_merge_of(friend) and last_merge_of(friend).contributed, 300)

    run(script, machines=3, problem=QuadraticProblem(dimension=8192))


def test_home_with_a_record_but_not_its_weights_merges_again():
    async def script(world):
        founder, friend = await world.start_all()
        await until(lambda: height(world, 1) == 2, 60)
        await world.leave(1)
        chain = friend.mode.merge_chain()
        await until(lambda: height(world, 0) == chain.current_round.height, 60)
        lost = founder.mode.merger.head_record
        await chain.add(lost)
        world.power_cut(0)
        friend = await world.start(1)
        await until(lambda: merge_count_of(friend) > 1, 300)
        assert [each.record.parent for each in friend.mode.merge_chain().records()].count(
            lost.record.parent
        ) == 1
        assert lost not in friend.mode.merge_chain().records()

    run(script)


@pytest.mark.parametrize("seed", range(4))
def test_member_with_ruined_weights_returns_to_the_global_ones_after_one_refusal(seed):
    """The run's id decides who owns the sum."""

    async def script(world):
        healthy, sick = await world.start_all()
        await until(lambda: height(world, 1) == 3, 90)
        learner, progress = trainer_of(sick).learner, sick.mode.merge_host.progress
        learner.write(learner.read() * 1000)
        await until(lambda: progress.discarded["refused"], 90)
        assert progress.merges_missed == 1
        await until(lambda: contributors(healthy) == 2, 60)

    run(script, replace(FRIENDS, seed=seed), checked=False)


def test_hung_volunteer_does_not_join_the_electorate_that_replaces_the_only_voter():
    async def script(world):
        _, healthy, hung = await founder_and_two_volunteers(world)
        world.machines[2].compute.suspend()
        world.machines[0].disk.capacity_bytes, world.fault_free_since_s = 0, None
        await until(lambda: height(world, 1) > height(world, 0) + 1, 400)
        assert hung.contact.local not in voters_of(healthy)

    run(script, for_strangers(FRIENDS), machines=3)


def test_the_only_voter_reports_a_device_that_hangs_between_merges(monkeypatch):
    monkeypatch.setattr("gossamer.node.node.STALL_S", 0.0)

    async def script(world):
        founder = await world.start(0)
        await until(lambda: merge_count_of(founder), 100)
        volunteer = await world.start(1, bootstrap=0)
        await trio.sleep(10)
        world.machines[0].compute.suspend()
        world.fault_free_since_s = None
        await until(lambda: founder.contact.local in volunteer.mode.merger.non_voters.stuck, 90)

    run(script, for_strangers(merging_every(60, step_s=3)))


def test_late_heartbeat_of_a_connected_member_is_not_reported_as_a_wait():
    async def script(world):
        first, second = await world.start_all()
        await wait_for_height(first, 1)
        override(first.contact.members.record_heartbeat, lambda *_, **__: None)
        await until(lambda: second.contact.local not in first.contact.swarm.alive(), 15)
        assert not first.mode.merger.waiting
        await until(lambda: "no heartbeat" in first.mode.merger.waiting, 30)

    run(script, checked=False)


def test_member_whose_estimate_of_the_progress_lags_briefly_refuses_no_call():
    async def script(world):
        first, *_, lagging = await world.start_all()
        await wait_for_height(first, 2)
        asked_s, refusals = {}, []

        def is_near(point, proposer):
            if proposer == lagging.contact.local:
                return True
            return trio.current_time() > asked_s.setdefault(point, trio.current_time()) + 1

        async def answer(honest, peer, request):
            try:
                return await honest(peer, request)
            except CallRefused as refused:
                refusals.append(refused.code)
                raise

        lagging.mode.merger.is_near = is_near
        override(lagging.mode.merger.member.answer, answer)
        await wait_for_height(first, 8)
        assert asked_s
        assert "early" not in refusals

    run(script, machines=3)
