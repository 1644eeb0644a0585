"""Newcomers that present made-up branches can neither harm, end nor stall a run for strangers."""

import pytest
import trio

from benchmarks.quality.faulty.forged_branches import BranchForgers
from gossamer.gossip.merge.rules.validation import check_committed
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.trainer import trainer_of
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.swarms.robust_runs import merges

STEP_S = 0.5
PUBLIC = for_strangers(merging_every(4, step_s=STEP_S))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("voters", "identities", "scale", "inflation"),
    [
        pytest.param(2, 1, -1.0, 4, id="harmful"),
        pytest.param(2, 3, 1.0, 10**6, id="crowd"),
        pytest.param(1, 1, -1.0, 10**6, id="sole voter"),
        pytest.param(1, 3, -1.0, 10**6, id="sole voter and crowd"),
    ],
)
def test_the_voters_go_on_with_their_model(voters, identities, scale, inflation):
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

    problem = QuadraticProblem(heterogeneity=0.1, learning_rate=0.01)
    assert simulate(script, spec=PUBLIC, machines=voters + identities, problem=problem, step_s=STEP_S) == []
