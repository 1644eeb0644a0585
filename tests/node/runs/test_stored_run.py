"""A stopped node's folder gives the same answers as the node did."""

from unittest.mock import patch

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.queries import head_of, height_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import open_world
from gossamer.node.daemon.result_recorder import ResultRecorder
from gossamer.node.history.run_history import RunHistory
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.result.storage import Measurements
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.run_spec import RECIPE, parse_run_spec, run_id
from tests.conftest import deterministic_run
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import finished, small_corpus
from tests.node.short_runs import status_of

STEPS = 40
SPEC = parse_run_spec(f"""
name = "stored"
recipe = {RECIPE}
model = {{ layers = 1, width = 8, heads = 1, context = 8 }}
data.held_out_bytes = 4096
train = {{ steps = {STEPS}, batch = 1, slowdown_max = 1 }}
exchange.every_steps = 4
""")


def simulate(script):
    async def main():
        async with open_world(SPEC, small_corpus(), machines=2, seed=1) as world:
            for machine in world.machines:
                machine.costs = type(machine.costs)(step_s=1.0)
            await script(world, await world.start(0))

    with deterministic_run(1):
        trio.run(main, clock=SimClock())


async def merged(node, height):
    await until(
        lambda: height_of(node) >= height and node.mode.merges.stored == head_of(node),
        seconds=100,
    )


async def read(world):
    disk = world.machines[1].disk
    checkpoint = await Checkpoints(disk).load()
    return await StoredRun.read(disk, PastRun(run_id(SPEC), SPEC, checkpoint.step if checkpoint else 0))


async def stored_hash(stored, node, which):
    return weights_hash((await stored_weights(stored, trainer_of(node).layout, which))[0])


async def result_of(node):
    """Return the result that the daemon adds to the node's status."""
    history = RunHistory()
    history.count_merges(node.mode.merge_chain(), SPEC)
    recorder = ResultRecorder(node, None, history, Measurements(), ())
    await recorder.measure_final(status_of(node))
    return recorder.annotate(status_of(node)).result


async def paused(world, founder):
    node = await world.start(1, bootstrap=0)
    await merged(node, 2)
    world.pause(1)
    return node


async def crashed(world, founder):
    await merged(await world.start(1, bootstrap=0), 2)
    world.kill(1)
    await trio.sleep(5)
    return await world.start(1, bootstrap=0)


async def joined_late(world, founder):
    await merged(founder, 4)
    return await world.start(1, bootstrap=0)


async def joined_after_the_end(world, founder):
    await until(lambda: finished([founder]), seconds=300)
    return await world.start(1, bootstrap=0)


@pytest.mark.parametrize("member", [paused, crashed, joined_late, joined_after_the_end])
def test_a_finished_run_has_the_same_weights_step_and_result_on_disk(member):
    async def script(world, founder):
        node = await member(world, founder)
        await until(lambda: finished([founder, node]), seconds=300)
        live, final, result = (
            await node.mode.weights("live"),
            await founder.mode.weights("anchor"),
            await result_of(node),
        )
        progress = node.mode.merge_host.progress
        assert progress.based_on == head_of(founder)
        # A member that is training completes the step that it has begun.
        has_later_step = member is not paused and progress.has_unmerged_steps
        world.kill(1)
        stored = await read(world)
        assert await stored_hash(stored, node, "live") == live.hash
        if not has_later_step:
            assert live.hash == final.hash
        assert await stored_hash(stored, node, "anchor") == final.hash
        assert (stored.is_finished, stored.step, stored.own_step) == (True, STEPS, node.step)
        for key in ("loss_before", "loss_after", "verdict", "tokens", "member_count"):
            assert getattr(stored.result, key) == getattr(result, key)

    simulate(script)


def test_after_a_crash_the_last_merge_replaces_an_older_checkpoint():
    async def script(world, founder):
        node = await world.start(1, bootstrap=0)
        await merged(node, 1)
        await node.mode.checkpointer.take()
        await merged(node, 4)
        last, tokens = await node.mode.weights("anchor"), node.mode.merges.tokens
        world.kill(1)
        stored = await read(world)
        assert (
            await stored_hash(stored, node, "live") == await stored_hash(stored, node, "anchor") == last.hash
        )
        assert (stored.is_finished, stored.result, stored.tokens_merged) == (False, None, tokens)
        assert stored.own_step < stored.step <= founder.step

        await stored.disk.delete(*(path for path, _ in await stored.disk.list(BLOBS)))
        tensors, _ = read_safetensors((await Checkpoints(stored.disk).load()).state)
        with patch("gossamer.node.model.stored_weights.log") as log:
            assert await stored_hash(stored, node, "live") == weights_hash(tensors["weights"]) != last.hash
        assert "older than the last merge" in log.warning.call_args.args[0]
        with pytest.raises(GossamerError, match="model is incomplete"):
            await stored_hash(stored, node, "anchor")

    simulate(script)
