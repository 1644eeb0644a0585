"""The methods of docs/RESEARCH.md train a swarm to one better model, and pass the checkers."""

import pytest
import trio

from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.queries import global_weights_of, have_one_model, last_merge_of, live_weights_of
from gossamer.netsim.world.trainer import trainer_of
from tests.netsim.checked_world import simulate
from tests.netsim.plain_specs import plain_spec

RUN = """
name = "methods"
init = "shared"
train.steps = 200
exchange.every_steps = 20
merge.wait_s_max = 10
"""
EVERY = 'schedule.preset = "every"\n'
METHODS = {
    "FedAvg": EVERY,
    "DiLoCo in int8": EVERY + 'outer = { kind = "nesterov", wire = "int8" }',
    "top-k": EVERY + 'outer = { kind = "nesterov", rate = 1.0, momentum = 0.0, wire = "top64" }',
    "one final merge": 'schedule.preset = "final-only"',
    "early-dense": 'schedule.preset = "early-dense"',
    "late-heavy": 'schedule.preset = "late-heavy"',
    "plain exchanges": 'exchange.rule = "mean"',
}


@pytest.mark.parametrize("method", METHODS)
def test_a_swarm_ends_with_one_better_model(method):
    async def script(world):
        async with starting_together(world):
            nodes = await world.start_all()
            learner = trainer_of(nodes[0]).learner
            initial_loss = learner.evaluate(live_weights_of(nodes[0]))
        with trio.fail_after(300):
            for node in nodes:
                await node.mode.wait_finished()
        assert have_one_model(nodes)
        assert len(last_merge_of(nodes[0]).contributors) == 3
        assert learner.evaluate(global_weights_of(nodes[0])) < initial_loss

    assert simulate(script, machines=3, spec=plain_spec(RUN + METHODS[method])) == []
