"""Steps that are only in the live weights survive a sleep or a restart in the middle of a merge."""

from functools import partial

import pytest
import trio

from gossamer.netsim.checkers.base import Hook
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import (
    has_unmerged_steps,
    head_of,
    head_record_of,
    settled_tokens_of,
    wait_for_height,
)
from gossamer.netsim.world.trainer import trainer_of
from tests.netsim.marked_swarm import FOUR_SHARDS, simulate_marked
from tests.netsim.waiting import until


@pytest.fixture(params=["", FOUR_SHARDS], ids=["whole", "shards"])
def simulate(request):
    """Run ``script(world, missing)`` after a merge of two members. ``missing()`` counts the first's lost steps."""

    async def run(script, swarm):
        def missing():
            return swarm.taken(0) - swarm.steps_in(trainer_of(swarm.node(0)).observe(), 0)

        await script(swarm.world, missing)

    return lambda script: simulate_marked(partial(run, script), request.param, step_s=(1.0, 1.0))


def refuse_to_adopt(node, height):
    async def adopt(original, committed, *args, **kwargs):
        if committed.record.height == height:
            raise OSError("not now")
        await original(committed, *args, **kwargs)

    override(node.mode.merge_host.adopt, adopt)


def delay_adoptions(mode):
    """Return the event that lets the adoptions go on."""
    may_adopt = trio.Event()

    async def adopt_later(original, *args, **kwargs):
        await may_adopt.wait()
        await original(*args, **kwargs)

    override(mode.merge_host.adopt, adopt_later)
    return may_adopt


def test_member_that_skips_the_merge_of_its_contribution_keeps_its_later_steps(simulate):
    async def script(world, missing):
        first, second = (machine.node for machine in world.machines)
        refuse_to_adopt(first, 2)
        assert len((await wait_for_height(second, 2)).contributors) == 2
        await trio.sleep(3)
        with world.asleep(0):
            await wait_for_height(second, 3)
        await wait_for_height(first, 3)
        assert missing() == 0

    simulate(script)


@pytest.mark.parametrize("problem", ["", "the next merge has no quorum"], ids=["usual", "blocked"])
def test_restarted_member_takes_no_step_that_its_last_merge_would_overwrite(simulate, problem):
    async def script(world, missing):
        first, second = (machine.node for machine in world.machines)
        refuse_to_adopt(first, 2)
        await wait_for_height(second, 2)
        await trio.sleep(1)
        world.kill(0)
        first = await world.start(0)
        first.mode.merger.member.problem = problem
        based_on = []
        Hook(trainer_of(first).learner.run_slice, print).before(
            lambda _: based_on.append(first.mode.merge_host.progress.based_on)
        )
        await trio.sleep(2)
        assert based_on[0] == head_of(second)

    simulate(script)


def test_member_that_pauses_after_a_restart_repeats_no_step_after_another_crash(simulate):
    """Its checkpoint has the slot that the start has filled, and lacks any later offer to that round."""

    async def script(world, missing):
        first, second = (machine.node for machine in world.machines)
        has_offered = trio.Event()
        Hook(first.mode.merge_host.contributions.contribute, print).after(lambda *_: has_offered.set())
        await has_offered.wait()
        world.kill(0)
        world.network.split(lambda peer: peer == second.contact.local)
        first = await world.start(0)
        await trio.sleep(4)
        world.pause(0)
        refuse_to_adopt(first, 2)
        await trio.sleep(3)
        world.network.heal()
        assert len((await wait_for_height(second, 2)).contributors) == 2
        world.kill(0)
        await wait_for_height(await world.start(0), 2)

    simulate(script)


def test_trainer_that_dies_just_before_a_move_resumes_its_checkpoint(simulate):
    async def script(world, missing):
        first = world.machines[0].node
        may_adopt = delay_adoptions(first.mode)
        await wait_for_height(world.machines[1].node, 2)
        await trio.sleep(3)
        await first.mode.checkpointer.take()
        Hook(first.mode.merge_host.live.rebase, print).before(kill_trainer_once(world))
        may_adopt.set()
        await wait_for_height(first, 3)
        assert missing() <= 1, "only the running step was in no checkpoint"

    def kill_trainer_once(world):
        kills = [partial(world.kill_trainer, 0, 1.0)]
        return lambda *_: kills.pop()() if kills else None

    simulate(script)


def test_new_trainer_keeps_the_steps_of_a_checkpoint_from_before_the_first_merge():
    saved = []

    def prepare(world):
        mode = world.machines[0].node.mode

        async def adopt(original, committed, *args, **kwargs):
            if committed.record.height == 1:
                await trio.sleep(3)
                await mode.checkpointer.take()
                saved.append(mode.node.checkpoints.step)
                world.kill_trainer(0, 2.0)
            await original(committed, *args, **kwargs)

        override(mode.merge_host.adopt, adopt)

    async def script(swarm):
        await until(lambda: trainer_of(swarm.node(0)).has_weights, 10)
        assert swarm.steps_in(trainer_of(swarm.node(0)).observe(), 0) >= saved[0]

    simulate_marked(script, step_s=(1.0, 1.0), prepare=prepare)


@pytest.mark.parametrize("contributes", [True, False])
def test_checkpoint_that_is_older_than_the_last_merge_keeps_its_steps(simulate, contributes):
    async def offer_nothing(*_):
        return None

    async def script(world, missing):
        first, second = (machine.node for machine in world.machines)
        refuse_to_adopt(first, 2)
        if not contributes:
            override(first.mode.merge_host.contributions.contribute, offer_nothing)
        assert len((await wait_for_height(second, 2)).contributors) == 1 + contributes
        await trio.sleep(3)
        await first.mode.checkpointer.take()
        world.kill(0)
        first = await world.start(0)
        await wait_for_height(first, 2)
        assert missing() == 0
        assert has_unmerged_steps(first)

    simulate(script)


def test_steps_after_a_restart_survive_the_merge_of_a_contribution_from_before_it(simulate):
    async def hang(*_):
        await trio.sleep_forever()

    async def script(world, missing):
        first, second = (machine.node for machine in world.machines)
        await first.mode.checkpointer.take()
        override(first.mode.checkpointer.take, hang)
        override(first.mode.merge_chain().add_branch, hang)
        assert len((await wait_for_height(second, 2)).contributors) == 2
        world.kill(0)
        with world.asleep(1):
            first = await world.start(0)
            await trio.sleep(6)
        await wait_for_height(first, 2)
        assert first.tokens - settled_tokens_of(first) >= 5 * world.spec.train.batch

    simulate(script)


def test_steps_that_merges_left_out_still_count_after_a_crash_before_the_state_is_saved(simulate):
    async def nothing(*_):
        return None

    async def script(world, missing):
        first = world.machines[0].node
        await first.mode.checkpointer.take()
        override(first.mode.merges.remember, nothing)
        assert (await wait_for_height(first, 2)).contributed
        override(first.mode.merge_host.contributions.contribute, nothing)
        await wait_for_height(first, 4)
        await first.mode.checkpointer.take()
        merged = settled_tokens_of(first)
        world.kill(0)
        first = await world.start(0)
        await wait_for_height(first, 4)
        assert settled_tokens_of(first) == merged < first.tokens

    simulate(script)


def test_member_that_stops_during_a_hung_step_says_which_checkpoint_it_has(simulate, log_entries):
    async def script(world, missing):
        machine = world.machines[0]
        await machine.node.mode.checkpointer.take()
        await trio.sleep(2)
        machine.compute.slowness = 1000
        await trio.sleep(1.5)  # The next step begins.
        step = machine.node.checkpoints.step
        await world.leave(0)
        (warning,) = (entry for entry in log_entries if entry["event"] == "stopping without a new checkpoint")
        assert f"step {step} " in warning["fix"]

    simulate(script)


def test_steps_survive_a_restart_during_the_download_of_a_combination():
    async def script(swarm):
        world = swarm.world
        apart = swarm.node(2).mode
        world.fault_free_since_s = None
        world.network.split(lambda peer: peer == world.machines[2].peer)
        await apart.merges.wait_reported(3)
        override(apart.merger.due, lambda *_, **__: None)
        await trio.sleep(4)
        override(apart.merge_host.adopt, lambda *_, **__: trio.sleep_forever())
        world.network.heal()
        await until(lambda: not apart.merger.chain.holds(apart.merge_host.head), 60)
        await apart.checkpointer.take()
        world.kill(2)
        node = await world.start(2)
        await wait_for_height(node, apart.merger.head_height)
        assert swarm.steps_in(trainer_of(node).observe(), 2) == swarm.taken(2)

    simulate_marked(script, f"{FOUR_SHARDS}\nmerge = {{ period_s = 5, wait_s_max = 5 }}")


def test_steps_survive_a_fork_in_the_round_in_which_the_others_merged_all_shards():
    async def script(swarm):
        world = swarm.world
        apart = swarm.node(2).mode
        world.fault_free_since_s = None

        async def miss_the_record(prepare, round_, request, objections):
            if request.ballot.proposer == world.machines[2].peer:
                return await prepare(round_, request, objections)
            world.network.split(lambda peer: peer == world.machines[2].peer)
            raise OSError("cut off")

        override(apart.merger.step.prepare, miss_the_record)
        await trio.sleep(5)
        await swarm.node(0).mode.merge_now(60)
        record = head_record_of(swarm.node(0))
        assert len(record.contributors) == 3
        assert len(record.moved) == len(record.results)
        await apart.merges.wait_reported(2)
        override(apart.merger.due, lambda *_, **__: None)
        await trio.sleep(4)
        world.network.heal()
        await until(lambda: apart.merge_host.head == head_of(swarm.node(0)), 120)
        assert not apart.merge_host.progress.discarded

    simulate_marked(script, f"{FOUR_SHARDS}\nmerge = {{ period_s = 5, wait_s_max = 5 }}")


def test_steps_after_a_restart_survive_the_first_merge_of_the_run():
    async def script(swarm):
        world = swarm.world
        mode = swarm.node(1).mode
        assert mode.merger.head_record is None
        await mode.checkpointer.take()
        world.kill(1)
        with world.asleep(0):
            mode = (await world.start(1)).mode
            await trio.sleep(6)
        await mode.merges.wait_reported(1)
        assert not mode.merge_host.progress.discarded
        running_at_kill = 1
        assert swarm.steps_in(trainer_of(swarm.node(1)).observe(), 1) >= swarm.taken(1) - running_at_kill

    def miss_commits(world):
        override(world.machines[1].node.mode.merge_chain().add_branch, lambda *_: trio.sleep_forever())

    simulate_marked(script, step_s=(1.0, 1.0), prepare=miss_commits)


def test_new_trainer_keeps_its_steps_if_its_checkpoint_has_the_pending_contribution(simulate):
    async def script(world, missing):
        mode = world.machines[0].node.mode
        may_adopt = delay_adoptions(mode)
        assert len((await wait_for_height(world.machines[1].node, 2)).contributors) == 2
        await mode.checkpointer.take()
        world.kill_trainer(0, restart_s=1)
        await trio.sleep(6)
        lost_with_trainer = missing()
        may_adopt.set()
        await mode.merges.wait_reported(2)
        assert missing() == lost_with_trainer <= 1

    simulate(script)


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_new_trainer_keeps_its_steps_while_an_earlier_contribution_is_merged(simulate, has_checkpoint):
    async def script(world, missing):
        mode = world.machines[0].node.mode
        take = mode.checkpointer.take
        override(take, lambda *_: trio.sleep_forever())
        await mode.merges.wait_reported(2)
        if has_checkpoint:
            await take()
        may_adopt = delay_adoptions(mode)
        assert len((await wait_for_height(world.machines[1].node, 3)).contributors) == 2
        world.kill_trainer(0, restart_s=1)
        await trio.sleep(2)
        lost_with_trainer = missing()
        await trio.sleep(5)
        may_adopt.set()
        await mode.merges.wait_reported(3)
        assert missing() <= lost_with_trainer
        assert mode.merge_host.progress.unmerged >= 5 * world.spec.train.batch

    simulate(script)


@pytest.mark.parametrize("is_large", [True, False])
def test_steps_after_a_restart_survive_two_merges_that_are_newer_than_the_checkpoint(is_large):
    async def hang(*_):
        await trio.sleep_forever()

    async def script(swarm):
        world, mode = swarm.world, swarm.node(0).mode
        override(mode.checkpointer.take, hang)
        await mode.merges.wait_reported(2)
        override(mode.merger.chain.add_branch, hang)
        assert len((await wait_for_height(swarm.node(1), 3)).contributors) == 2
        world.kill(0)
        with world.asleep(1):
            mode = (await world.start(0)).mode
            await trio.sleep(6)
        await mode.merges.wait_reported(3)
        assert mode.merge_host.progress.unmerged >= 5 * world.spec.train.batch

    simulate_marked(script, step_s=(1.0, 1.0), is_large=is_large)


def test_steps_survive_two_restarts_before_a_large_contribution_is_merged():
    async def script(swarm):
        world = swarm.world
        mode = swarm.node(0).mode
        override(mode.merger.chain.add_branch, lambda *_: trio.sleep_forever())
        assert len((await wait_for_height(swarm.node(1), 2)).contributors) == 2
        with world.asleep(1):
            for _ in range(2):
                await trio.sleep(3)
                await mode.merger.step.contribute(mode.merger.chain.current_round, 2)
                await mode.checkpointer.take()
                world.kill(0)
                mode = (await world.start(0)).mode
            await trio.sleep(3)
        await mode.merges.wait_reported(2)
        assert not mode.merge_host.progress.discarded
        running_at_kills = 2
        assert swarm.steps_in(trainer_of(swarm.node(0)).observe(), 0) >= swarm.taken(0) - running_at_kills

    simulate_marked(script, FOUR_SHARDS, step_s=(1.0, 1.0), is_large=True)


def test_lagging_member_keeps_its_place_in_the_schedule_across_a_restart():
    def place(node):
        return node.step + node.heartbeat_of(node.contact.local).pace.steps_skipped

    async def script(swarm):
        await swarm.merges(5)
        await swarm.node(0).mode.merge_now(60)
        with swarm.world.asleep(0), swarm.world.asleep(1):
            await trio.sleep(16)
            await swarm.node(2).mode.checkpointer.take()
            before = place(swarm.node(2))
            assert before > swarm.node(2).step + 4
            swarm.world.kill(2)
            node = await swarm.world.start(2)
            await trio.sleep(3)
            assert place(node) >= before - 1

    simulate_marked(script, step_s=(1.0, 1.0, 2.5))
