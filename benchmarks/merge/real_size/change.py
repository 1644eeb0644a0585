"""The steward changes the plan of the teaching job, and all members follow."""

import statistics

import trio

from benchmarks.merge.real_size.swarm import Swarm, node_of
from gossamer.gossip.merge.rules.work import work_of
from gossamer.netsim.world import moving
from gossamer.netsim.world.queries import head_record_of
from gossamer.netsim.world.world import SimMachine
from gossamer.training.spec.run_spec import run_id

RELOAD_S = 180.0
"""An assumption: the time in which a home PC ends its trainer, rebuilds the weights, and loads the 8B model again."""
COST_S_MAX = 600.0


async def change(swarm: Swarm) -> None:
    """The plan changes in the middle of a merge. Its cost is the time for which no step reaches the model."""
    world, machines = swarm.world, swarm.machines
    await swarm.found(len(machines))
    await swarm.mid_merge()
    world.reload_s, world.fault_free_since_s = RELOAD_S, None
    seen, steward = swarm.observe(), node_of(swarm.founder)
    before = [_kept_tokens(each) for each in machines]
    spec = await moving.change(steward)
    anchor = steward.mode.merger.chain.get(bytes.fromhex(spec.follows.merge)).record

    def have_moved() -> bool:
        return all(each.node and run_id(each.spec) == run_id(spec) for each in machines)

    await swarm.reach("the new run", have_moved)
    swarm.figures["min until all have moved"] = seen.elapsed_s / 60
    world.fault_free_since_s = trio.current_time()
    await swarm.reach("a merge of each member", lambda: all(map(_has_merged, machines)))
    swarm.figures["min until all have merged"] = seen.elapsed_s / 60
    costs_s = []
    for machine, earlier in zip(machines, before, strict=True):
        tokens = work_of(anchor.work, machine.peer).tokens + _kept_tokens(machine) - earlier
        costs_s.append(seen.elapsed_s - tokens / spec.train.batch * machine.costs.step_s)
    swarm.figures["min of training lost (median)"] = statistics.median(costs_s) / 60
    swarm.figures["min of training lost (most)"] = max(costs_s) / 60
    swarm.figures["MB received (median)"] = statistics.median(map(seen.received, machines)) / 1e6
    swarm.require(statistics.median(costs_s) < COST_S_MAX, "the change cost the median member too much")


def _has_merged(machine: SimMachine) -> bool:
    return bool(node_of(machine).mode.merger.head_record and _merged_tokens(machine) > 1)


def _merged_tokens(machine: SimMachine) -> int:
    return work_of(head_record_of(node_of(machine)).work, machine.peer).tokens


def _kept_tokens(machine: SimMachine) -> float:
    """Return the member's tokens in the last merge that it has adopted, and those that it has yet to merge."""
    host = node_of(machine).mode.merge_host
    unmerged = statistics.fmean(node_of(machine).tokens - shard.settled for shard in host.progress.shards)
    return work_of(host.held.record.work if host.held.record else (), machine.peer).tokens + unmerged
