"""Newcomers that present made-up branches can neither harm, end nor stall a run for strangers."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.gossip.merge.rules.validation import check_committed
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.forged_branches import BranchForgers
from gossamer.netsim.world.trainer import trainer_of
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.recipe_rules import LATEST
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.swarms.robust_runs import merges
from tests.sim.departures import until

STEP_S = 0.5
PUBLIC = for_strangers(merging_every(4, step_s=STEP_S))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("recipe", "voters", "identities", "scale", "inflation"),
    [
        pytest.param(LATEST, 2, 1, -1.0, 4, id="harmful"),
        pytest.param(LATEST, 2, 3, 1.0, 10**6, id="crowd"),
        pytest.param(LATEST, 1, 1, -1.0, 10**6, id="sole voter"),
        pytest.param(LATEST, 1, 3, -1.0, 10**6, id="sole voter and crowd"),
        pytest.param(4, 2, 1, -1.0, 10**6, id="recipe 4"),
    ],
)
def test_the_voters_go_on_with_their_model(recipe, voters, identities, scale, inflation):
    forgers = BranchForgers(scale=scale, inflation=inflation)

    async def script(world):
        world.measures = ["curve"]
        nodes = [await world.start(number, bootstrap=0 if number else None) for number in range(voters)]
        mode, learner = nodes[0].mode, trainer_of(nodes[0]).learner
        await merges(nodes, 2)
        loss = learner.evaluate(mode.merge_host.global_weights)
        for machine in world.machines[voters:]:
            machine.corrupt = forgers
            await world.start(machine.number, bootstrap=0)
        for _ in range(45):
            await trio.sleep(1)
            assert learner.evaluate(mode.merge_host.global_weights) <= loss
        assert not mode.has_final_merge()
        await merges(nodes, 2, timeout_s=30)
        assert len(forgers.forged) >= 2
        for forged in forgers.forged.values():
            round_ = mode.merger.chain.round_after(forged.record.parent)
            check_committed(forged, round_, mode.shape, nodes[0].runtime.signer)

    spec, problem = replace(PUBLIC, recipe=recipe), QuadraticProblem(heterogeneity=0.1, learning_rate=0.01)
    assert simulate(script, spec=spec, machines=voters + identities, problem=problem, step_s=STEP_S) == []


def test_a_sole_voter_of_recipe_4_adopts_the_forgery():
    forgers = BranchForgers(scale=-1.0, inflation=10**6)

    async def script(world):
        founder = await world.start(0)
        await merges([founder], 2)
        world.machines[1].corrupt = forgers
        await world.start(1, bootstrap=0)
        await until(lambda: founder.mode.merge_host.head in forgers.forged, 60)

    assert simulate(script, spec=replace(PUBLIC, recipe=4), machines=2, step_s=STEP_S, checked=False) == []
