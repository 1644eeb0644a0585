"""A steward decides alone, and volunteers that never type a command follow it."""

import dataclasses

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.stewards.messages import LimitPace
from gossamer.netsim.world.forgery import override
from gossamer.node.costs import Costs
from gossamer.node.peers.stewards import appoint
from gossamer.node.weights.pacing.speed_limit import LEAD
from tests.netsim.swarms.defense.stewarded_runs import (
    STEP_S,
    admit,
    found_together,
    have_finished,
    head,
    height,
    is_merged,
    merges,
    public_run,
    records,
    rollbacks,
    run,
    stays,
)
from tests.netsim.waiting import until


def test_founder_sets_a_deadline_beside_three_voters_and_goes_offline():
    async def script(world):
        founder, *volunteers = await found_together(world)
        assert founder.mode.request_finish(cancel=False, in_s=60.0).ends_in_s == pytest.approx(60)
        began_s = trio.current_time()
        await trio.sleep(2)
        await world.leave(0)
        await until(lambda: have_finished(*volunteers), 90)
        assert 58 < trio.current_time() - began_s < 70
        assert volunteers[0].mode.early_stopping.reason == "a steward decided to finish it"
        assert min(record.point for record in records(volunteers[0])[-3:]) > 0.7 * founder.mode.rules.points

    run(script, machines=4)


def test_withdrawn_deadline_does_not_end_the_run_even_if_it_is_replayed():
    async def script(world):
        founder, volunteer = await found_together(world, 2)
        founder.mode.request_finish(cancel=False, in_s=30.0)
        deadline = founder.contact.stewardship.known.entries
        await trio.sleep(5)
        founder.mode.request_finish(cancel=True)
        await merges([founder, volunteer], 2)
        [late] = await admit(world, 2)
        for node in (volunteer, late):
            node.contact.stewardship.learn(deadline)
        await stays(lambda: not any(node.mode.has_final_merge() for node in (founder, volunteer, late)), 45)

    run(script, machines=3)


def test_blocked_voter_is_out_of_the_merges_until_the_founder_lifts_the_block():
    async def script(world):
        founder, blocked, *others = await found_together(world)
        await founder.set_blocked(blocked.contact.local, blocked=True)
        await merges([founder, *others], 2)
        step = blocked.step
        await stays(lambda: not any(is_merged(blocked, node) for node in (founder, *others)), 30)
        assert blocked.step == step
        assert "a steward has blocked this node" in blocked.current_problem()
        assert blocked.contact.local not in founder.mode.merger.chain.current_round.members
        assert blocked.contact.reputation.refusals["banned"] < 30  # It does not keep dialing.
        await founder.set_blocked(blocked.contact.local, blocked=False)
        await until(lambda: is_merged(blocked, founder), 120)

    run(script, machines=4, checked=False)


def test_latecomer_learns_a_block_from_the_volunteers_after_all_have_restarted():
    async def script(world):
        founder, _, blocked = await found_together(world, 3)
        await founder.set_blocked(blocked.contact.local, blocked=True)
        await world.leave(1)
        await world.leave(0)
        await world.start(1)
        late = await world.start(3, bootstrap=1)
        await until(lambda: late.contact.reputation.is_expelled(blocked.contact.local), 10)

    run(script, machines=4, checked=False)


def test_rollback_happens_once_and_takes_the_schedule_back():
    async def script(world):
        founder, voter = await found_together(world, 2)
        await until(lambda: height(founder) >= 9, 60)
        [late] = await admit(world, 2)
        kept = next(record for record in records(founder) if record.height == 8)
        await founder.mode.vote_rollback(8)
        await until(lambda: all(rollbacks(node) for node in (founder, voter, late)), 20)
        restored = next(record for record in records(late) if record.review.restores)
        assert (restored.results, restored.point) == (kept.results, kept.point)
        await merges([founder, voter, late], 4)
        assert rollbacks(late) == [8]

    run(script, machines=3)


def test_rollback_to_the_latest_merge_drops_the_steps_since():
    async def script(world):
        [founder] = await found_together(world, 1)
        await trio.sleep(3)
        latest = height(founder)
        await founder.mode.vote_rollback(latest)
        await merges([founder], 2)
        assert rollbacks(founder) == [latest]
        assert founder.mode.merge_host.progress.discarded["rollback"]

    run(script, machines=1)


def test_rollback_reopens_a_run_that_has_reached_its_planned_end():
    async def script(world):
        nodes = founder, _ = await found_together(world)
        await until(lambda: have_finished(*nodes), 120)
        ended = height(founder)
        await founder.mode.vote_rollback(10)
        await until(lambda: all(rollbacks(node) for node in nodes), 20)
        await until(lambda: have_finished(*nodes) and height(founder) > ended + 1, 120)

    run(script, machines=2, spec=public_run(steps=32))


def test_run_goes_on_if_the_only_holder_of_a_rollback_disappears():
    async def script(world):
        [founder] = await found_together(world, 1)
        await until(lambda: height(founder) >= 9, 150)
        volunteers = await admit(world, 1, 2)
        for node in volunteers:
            while await node.mode.defense.free_space():
                pass
        override(founder.mode.merger.guard.wanted_restore, lambda honest, round_: None)
        await founder.mode.vote_rollback(8)
        await until(lambda: all(node.mode.merger.compliance.pending_rollback for node in volunteers), 5)
        world.power_cut(0)
        await merges(volunteers, 3, timeout_s=150)
        assert not rollbacks(volunteers[0])

    run(script, machines=3)


def test_volunteers_cannot_decide_and_are_told_how_to_leave():
    async def script(world):
        founder, *visitors = await found_together(world)
        for node in visitors:
            with pytest.raises(GossamerError, match="only a steward") as refusal:
                node.mode.request_finish(cancel=False)
            assert "gossamer stop" in str(refusal.value.fix)
            with pytest.raises(GossamerError, match="only a steward"):
                await node.mode.vote_rollback(2)
            with pytest.raises(GossamerError, match="only a steward"):
                await node.set_blocked(founder.contact.local, blocked=True)
            with pytest.raises(GossamerError, match="only a steward"):
                appoint(node.contact.stewardship, node.contact.local)
        await merges([founder, *visitors], 4)
        assert not founder.mode.has_final_merge()

    run(script, machines=3)


def test_run_reaches_its_planned_end_without_its_steward():
    async def script(world):
        [_] = await found_together(world, 1)
        volunteers = await admit(world, 1, 2)
        world.power_cut(0)
        await until(lambda: have_finished(*volunteers), 240)
        assert head(volunteers[0]).point == volunteers[0].mode.rules.points

    run(script, machines=3, spec=public_run(steps=80))


def test_appointed_steward_votes_at_once_and_decides_without_the_founder():
    async def script(world):
        founder, voter = await found_together(world, 2)
        [heir] = await admit(world, 2)
        appoint(founder.contact.stewardship, heir.contact.local)
        await until(lambda: heir.contact.local in voter.mode.merger.chain.current_round.members, 20)
        await world.leave(0)
        heir.mode.request_finish(cancel=False)
        await until(lambda: have_finished(voter, heir), 20)

    run(script, machines=3)


def test_decisions_on_both_sides_of_a_partition_all_hold_afterwards():
    async def script(world):
        founder, first, second, other, blocked = await found_together(world)
        appoint(founder.contact.stewardship, second.contact.local)
        await merges([founder, second], 2)
        side = {founder.contact.local, first.contact.local}
        world.network.split(lambda peer: peer in side)
        founder.mode.request_finish(cancel=False, in_s=5000.0)
        await second.set_blocked(blocked.contact.local, blocked=True)
        await trio.sleep(5)
        second.mode.request_finish(cancel=False, in_s=200.0)
        await trio.sleep(60)
        world.network.heal()
        nodes = [founder, first, second, other]
        await until(lambda: any(record.combines for record in records(founder)), 200)
        await merges(nodes, 2)
        assert not is_merged(blocked, founder)
        await until(lambda: have_finished(*nodes), 160)

    run(script, machines=5, spec=public_run(steps=600), checked=False)


def test_rollback_on_one_side_of_a_partition_undoes_the_other_side_too():
    async def script(world):
        nodes = founder, *volunteers = await found_together(world)
        await until(lambda: height(founder) >= 9, 60)
        world.network.split(lambda peer: peer == founder.contact.local)
        await founder.mode.vote_rollback(8)
        await until(lambda: rollbacks(founder), 100)
        await trio.sleep(40)
        world.network.heal()
        await until(lambda: all(rollbacks(node) for node in volunteers), 120)
        await merges(nodes, 3, timeout_s=200)

    run(script, machines=3)


def test_steward_gets_a_seat_in_a_full_swarm():
    async def script(world):
        founder, first = await found_together(world, 2)
        appoint(founder.contact.stewardship, world.machines[3].peer)
        await trio.sleep(2)
        stranger, steward = await world.start(2, bootstrap=1), await world.start(3, bootstrap=1)
        await until(lambda: is_merged(steward, first), 60)
        assert stranger.contact.connections.awaits_room

    run(script, machines=4, limits=dataclasses.replace(DEFAULT_LIMITS, merging_members_max=2))


def test_honest_members_that_are_far_faster_than_the_founder_finish_later_and_together():
    async def script(world):
        world.machines[0].costs = Costs(step_s=10 * STEP_S)
        for machine in world.machines[1:]:
            machine.costs = Costs(step_s=STEP_S / 4)
        world.fault_free_since_s = None
        founder = await world.start(0)
        await until(lambda: founder.contact.stewardship.known.latest(LimitPace), 120)
        joined_s = trio.current_time()
        volunteers = [await world.start(number, bootstrap=0) for number in (1, 2)]
        await until(lambda: have_finished(founder, *volunteers), 400)
        assert trio.current_time() - joined_s > 0.8 * founder.spec.train.steps * 10 * STEP_S / LEAD
        assert not any(record.combines for record in records(founder))

    run(script, machines=3, spec=public_run(steps=100))


@pytest.mark.parametrize("offset_s", [-3600, 3600])
def test_member_with_a_wrong_clock_keeps_merging_with_the_others(offset_s):
    async def script(world):
        nodes = await found_together(world)
        nodes[1].contact.stewardship._wall_time_s = lambda: trio.current_time() + offset_s
        await merges(nodes, 20)
        assert all(len(record.contributors) == 3 for record in records(nodes[1]))

    run(script, machines=3)
