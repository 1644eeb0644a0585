"""Compare the ways to end a pretraining run early, with production nodes in the simulator.

    python -m benchmarks.quality.pretraining.deadline

At 30% of the planned time, one of two members runs ``gossamer finish --in``, for an end at 36%, or a plain
``gossamer finish``. Both are restarted before the end. The rivals are ``gossamer finish --now`` at 36%, and a run
that was planned for that length.
"""

import random

import trio
from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.quality.pretraining.jobs import TinyJob
from benchmarks.quality.pretraining.swarms import Member, Swarm
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.training.spec.run_spec import RunSpec

PAIR = Swarm((Member(),) * 2)
SEEDS = (1, 2)
PLANNED_S = 1000.0
ASKED, RESTARTED, ENDED = 0.30, 0.32, 0.36
ENDINGS = ("finish --in", "finish", "finish --now", "planned")


def spec_for(ending: str, seed: int) -> RunSpec:
    spec = with_overrides(PAIR.with_real_merges(TinyJob().spec(seed)), ["exchange.every_steps=4"])
    spec = with_shared_data(spec, replace(spec.shared_data, swarm_epochs_max=UNSET))
    if ending != "planned":
        return spec
    shared = replace(spec.shared_data, epochs=ENDED * spec.shared_data.epochs)
    return replace(
        spec,
        train=replace(spec.train, steps=round(ENDED * spec.train.steps)),
        data=replace(spec.data, shared=shared),
    )


async def end_early(world: World, ending: str) -> None:
    await world.start_all()
    await trio.sleep_until(ASKED * PLANNED_S)
    if ending == "finish --in":
        world.machines[0].node.mode.request_finish(cancel=False, in_s=(ENDED - ASKED) * PLANNED_S)
    if ending == "finish":
        world.machines[0].node.mode.request_finish(cancel=False, in_s=None)
    await trio.sleep_until(RESTARTED * PLANNED_S)
    for machine in world.machines:
        await world.leave(machine.number)
    nodes = await world.start_all()
    if ending == "finish --now":
        await trio.sleep_until(ENDED * PLANNED_S)
        nodes[0].mode.request_finish(cancel=False)
    for node in nodes:
        await node.mode.wait_finished()


async def trial(spec: RunSpec, ending: str, step_s: float) -> tuple[float, float]:
    """Return the final model's held-out loss, and the share of the planned time that the run took."""
    async with (
        open_sim_network(random.Random(spec.seed), link=LinkModel()) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(
            network,
            nursery,
            spec=spec,
            seed=spec.seed,
            learners=lambda machine: TinyJob().trainer(spec, machine.peer),
        )
        world.measures = []
        for _ in PAIR.members:
            world.add_machine(costs=Costs(step_s=step_s))
        with trio.fail_after(PLANNED_S):
            await end_early(world, ending)
        mode = world.machines[0].node.mode
        nursery.cancel_scope.cancel()
    return mode.trainer.learner.evaluate(mode.merge_host.global_weights), trio.current_time() / PLANNED_S


def main() -> None:
    set_up_trials()
    for seed in SEEDS:
        step_s = PLANNED_S * PAIR.machines / TinyJob().spec(seed).train.steps
        for ending in ENDINGS:
            spec = spec_for(ending, seed)
            with simulating(seed):
                loss, share = trio.run(trial, spec, ending, step_s, clock=SimClock())
            print(f"seed {seed}, {ending}: loss {loss:.3f}, ended at {share:.1%}", flush=True)


if __name__ == "__main__":
    main()
