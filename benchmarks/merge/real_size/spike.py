"""The case of a run that diverges, and repairs that by itself."""

from benchmarks.merge.real_size.swarm import Swarm, node_of, until
from benchmarks.merge.real_size.unstable import UnstableQuadratic
from gossamer.gossip.merge.rules.record import REPAIR_RATE_FACTOR
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.curve.spikes import FAR_NATS

REPAIR_ROTATIONS_MAX = 12


async def spike(swarm: Swarm) -> None:
    """The rate becomes too high. The members must return to a good merge, and go on at half the rate."""
    case = swarm.case
    swarm.world.measures = ("start", "curve")
    await swarm.found(case.members)
    nodes = [node_of(machine) for machine in swarm.machines]
    learners = [trainer_of(node).learner for node in nodes]

    def loss() -> float:
        return learners[0].evaluate(nodes[0].mode.merge_host.global_weights)

    def is_repaired() -> bool:
        return all(learner.rate_factor == REPAIR_RATE_FACTOR for learner in learners)

    def has_kept() -> bool:
        return all(any(owner.startswith("kept/") for owner in node.store.owners()) for node in nodes)

    with swarm.bypassing_links():
        await swarm.reach("a kept merge", has_kept)
    before, seen = loss(), swarm.observe()
    for learner in learners:
        assert isinstance(learner, UnstableQuadratic)
        learner.safe_rate_factor = REPAIR_RATE_FACTOR
    swarm.require(
        await until(is_repaired, REPAIR_ROTATIONS_MAX * case.rotation_s), "the spike was not repaired"
    )
    swarm.figures["min until the repair"] = seen.elapsed_s / 60
    swarm.figures["GB received"] = seen.received(swarm.last) / 1e9
    merges = len(seen.merges) + 2
    await swarm.reach("a merge after the repair", lambda: len(seen.merges) >= merges)
    swarm.require(
        loss() < before + FAR_NATS / 2, f"the loss was {before:.2f} before the spike, and is {loss():.2f}"
    )
    swarm.require(len(seen.merges[-1].contributors) == case.members, "a member is missing after the repair")
