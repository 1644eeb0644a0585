"""Whole swarms around ``gossamer pause``, in virtual time."""

import pytest
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.netsim.world.queries import (
    discarded_tokens_of,
    has_unmerged_steps,
    height_of,
    last_merge_of,
    settled_tokens_of,
    voters_of,
)
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.progress.pause import check_pausable
from gossamer.node.trainer.link import TrainerPaused
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.checked_world import SPEC, merging_every
from tests.netsim.waiting import idle, until
from tests.node.short_runs import (
    FIXED,
    FRIENDS,
    RUN_S,
    STEP_S,
    STRANGERS,
    finish,
    problems_of,
    run,
    short,
    status_of,
)


async def pause(world, number, seconds=None):
    world.pause(number, seconds, restart_s=3)
    await until(lambda: world.machines[number].node.pause.has_freed_device)


def watch_merged_tokens(node):
    """Return a list that collects the weight of each contribution of ``node`` that is merged."""
    weights, host, adopted = [], node.mode.merge_host, node.mode.merge_host.adopted

    def record(adoption):
        weights.extend(entry.weight for entry in adoption.record.contributors if entry.peer == host.local)
        adopted(adoption)

    host.adopted = record
    return weights


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize(
    ("spec", "machines"),
    [(FRIENDS, 2), (STRANGERS, 2), (STRANGERS, 3), (FIXED, 2), (FIXED, 3)],
    ids=["two friends", "two strangers", "three strangers", "two, fixed", "three, fixed"],
)
def test_the_others_finish_on_time_while_the_founder_is_paused(spec, machines):
    async def script(world):
        founder, *others = await world.start_all()
        await trio.sleep(30)
        await pause(world, 0)
        step, height = founder.step, height_of(founder)
        await trio.sleep(15)
        status = status_of(founder)
        assert (status.phase, status.pause.stage, problems_of(founder)) == ("paused", "paused", [])
        assert trainer_of(founder).process.is_closed
        assert [peer.phase for peer in status_of(others[0]).peers if peer.peer == status.peer] == ["paused"]
        assert problems_of(others[0]) == []

        await finish(founder, *others)
        assert trio.current_time() < 1.1 * RUN_S
        assert height_of(founder) - height >= (7 if spec is FIXED else 18)
        assert founder.step == step == founder.checkpoints.step
        assert not has_unmerged_steps(founder)
        assert founder.pause.has_freed_device, "the end of the run does not take the device back"

    run(script, spec, machines)


@pytest.mark.system
def test_newcomers_merge_while_the_only_voter_is_paused():
    async def script(world):
        founder = await world.start(0)
        await until(lambda: height_of(founder) >= 2)
        await pause(world, 0)
        newcomers = [await world.start(number, bootstrap=0) for number in (1, 2)]
        await trio.sleep(5)
        assert voters_of(founder) == {founder.contact.local}
        height = height_of(founder)
        await trio.sleep(40)
        assert height_of(founder) - height >= 8
        assert set(last_merge_of(founder).contributors) == {node.contact.local for node in newcomers}
        await finish(founder, *newcomers)

    run(script, STRANGERS, machines=3)


@pytest.mark.sweep
@pytest.mark.parametrize("spec", [FRIENDS, STRANGERS, FIXED], ids=["friends", "strangers", "fixed"])
def test_every_step_is_merged_exactly_once_across_a_pause(spec):
    async def script(world):
        first, second = await world.start_all()
        merged = watch_merged_tokens(second)
        await trio.sleep(31)
        await pause(world, 1, 40)
        assert has_unmerged_steps(second)
        tokens = second.tokens
        await trio.sleep(30)
        assert sum(merged) == tokens == second.tokens
        assert status_of(second).pause.resumes_in_s == pytest.approx(10, abs=2)

        await until(lambda: second.tokens > tokens, 20)
        assert status_of(second).pause is None
        await trio.sleep(30)
        assert tokens < sum(merged) == settled_tokens_of(second)
        assert not +discarded_tokens_of(second)
        assert [peer.phase for peer in status_of(first).peers] == [""]
        await finish(first, second)

    run(script, short(spec, merge_s=12))


def test_a_member_alone_resumes_with_exactly_the_state_that_it_had():
    async def script(world):
        node = await world.start(0)
        await trio.sleep(16)
        await pause(world, 0)
        trainer, height = trainer_of(node), height_of(node)
        state, weights = trainer.learner.save(), trainer.learner.read()
        await idle(600)
        assert height_of(node) == height
        assert node.problems() == []
        assert torch.equal(trainer.copy(), weights)
        with pytest.raises(TrainerPaused):
            await node.mode.evaluator.loss()

        node.hold_training()
        node.pause.cancel()
        await until(lambda: node.phase == "waiting")
        assert trainer.learner.save() == state
        node.release_training()
        await until(lambda: height_of(node) > height, 120)

    run(script, merging_every(60, step_s=STEP_S), machines=1)


def test_a_swarm_in_which_all_are_paused_can_be_finished_on_request():
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(21)
        for number in (0, 1):
            await pause(world, number)
        await trio.sleep(20)
        height = height_of(nodes[0])
        await trio.sleep(60)
        assert [(height_of(node), node.problems()) for node in nodes] == [(height, [])] * 2
        nodes[0].mode.request_finish(cancel=False)
        await finish(*nodes)

    run(script)


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_node_that_ends_while_paused_is_still_paused_after_a_restart(end):
    async def script(world):
        first, second = await world.start_all()
        await trio.sleep(21)
        await pause(world, 1)
        await trio.sleep(30)
        step = second.step
        getattr(world, end)(1)
        await world.machines[1].ended.wait()
        second = await world.start(1)
        await trio.sleep(20)
        assert (second.phase, second.step, problems_of(second)) == ("paused", step, [])
        assert trainer_of(second).process.is_closed
        assert last_merge_of(second).height >= height_of(first) - 1
        second.pause.cancel()
        await until(lambda: second.phase == "training")
        assert step <= second.step <= step + 2
        await finish(first, second)

    run(script, short(FRIENDS, 180, merge_s=10))


def test_a_node_that_cannot_load_its_model_again_stays_paused_and_says_why():
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(10)
        await pause(world, 1, 5)
        launcher = world.machines[1].launcher

        async def out_of_memory():
            raise GossamerError("the GPU is full", why="a game is running")

        launcher.relaunch = out_of_memory
        await trio.sleep(30)
        status = status_of(nodes[1])
        assert (status.pause.stage, status.pause.resumes_in_s) == ("paused", None)
        assert "the GPU is full (a game is running)" in status.problem

        del launcher.relaunch
        nodes[1].pause.cancel()
        await until(lambda: nodes[1].phase == "training")
        assert nodes[1].problems() == []

    run(script)


def test_a_pause_interrupts_the_loading_of_the_model_and_the_wait_for_members():
    async def script(world):
        node = await world.start(0)
        node.hold_training()
        await until(lambda: node.phase == "waiting")
        await pause(world, 0)
        world.machines[0].launcher.restart_s = 1000
        node.pause.cancel()
        await trio.sleep(5)
        assert status_of(node).pause.stage == "resuming"
        await pause(world, 0, 5)
        await until(lambda: node.phase == "waiting")
        node.release_training()
        await until(lambda: node.step > 10)

    run(script, machines=1)


def test_one_byte_mode_says_what_to_do_instead():
    check_pausable(SPEC)
    with pytest.raises(GossamerError, match="one-byte") as refusal:
        check_pausable(parse_run_spec('name = "probes"\ninit = "shared"\n[one_byte]'))
    assert "gossamer stop" in refusal.value.fix


@pytest.mark.parametrize("restarts", [False, True])
def test_a_member_that_was_paused_at_the_end_measures_the_result_when_it_resumes(restarts):
    async def script(world):
        world.measures = ["merged", "curve", "start"]
        node, other = await world.start_all()
        await trio.sleep(10)
        await pause(world, 0)
        await finish(node, other)
        assert last_merge_of(node).loss_merged is None
        if restarts:
            world.stop(0)
            await world.machines[0].ended.wait()
            node = await world.start(0)
            await finish(node)
        node.pause.cancel()
        await until(lambda: node.mode.recorder.curve.is_complete)
        status, final = status_of(node), last_merge_of(other)
        assert status.curve.points[-1].height == final.height
        assert status.last_merge.loss_merged == pytest.approx(final.loss_merged)
        assert (await node.mode.weights("best")).tensors

    run(script, short(SPEC, 60))
