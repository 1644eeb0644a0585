"""The steward changes the plan of the teaching job, and all members follow."""

import statistics

import trio

from benchmarks.merge.real_size.swarm import Swarm, node_of
from gossamer.gossip.merge.rules.work import work_of
from gossamer.netsim.world import changes
from gossamer.netsim.world.queries import head_record_of
from gossamer.netsim.world.world import SimMachine

RELOAD_S = 180.0
"""An assumption: the time in which a home PC ends its trainer, and loads the 8B model again."""
COST_S_MAX = 600.0


async def change(swarm: Swarm) -> None:
    """The plan changes in the middle of a merge. Its cost is the time for which no step reaches the model."""
    world, machines = swarm.world, swarm.machines
    await swarm.found(len(machines))
    await swarm.mid_merge()
    world.reload_s, world.fault_free_since_s = RELOAD_S, None
    seen, steward = swarm.observe(), node_of(swarm.founder)
    before = [_kept_tokens(each) for each in machines]
    spec = await changes.change(steward)
    await swarm.reach("the new plan", lambda: all(each.spec == spec and _trains(each) for each in machines))
    swarm.figures["min until all follow"] = seen.elapsed_s / 60
    merged = [_merged_tokens(each) for each in machines]
    world.fault_free_since_s = trio.current_time()
    await swarm.reach("a merge of each member", lambda: all(map(_has_merged, machines, merged, strict=True)))
    swarm.figures["min until all have merged"] = seen.elapsed_s / 60
    costs_s = []
    for machine, earlier in zip(machines, before, strict=True):
        tokens = _kept_tokens(machine) - earlier
        costs_s.append(seen.elapsed_s - tokens / spec.train.batch * machine.costs.step_s)
    swarm.figures["min of training lost (median)"] = statistics.median(costs_s) / 60
    swarm.figures["min of training lost (most)"] = max(costs_s) / 60
    swarm.figures["MB received (median)"] = statistics.median(map(seen.received, machines)) / 1e6
    swarm.require(statistics.median(costs_s) < COST_S_MAX, "the change cost the median member too much")


def _trains(machine: SimMachine) -> bool:
    return not node_of(machine).pause.is_active


def _has_merged(machine: SimMachine, before: int) -> bool:
    return _merged_tokens(machine) > before + 1


def _merged_tokens(machine: SimMachine) -> int:
    return work_of(head_record_of(node_of(machine)).work, machine.peer).tokens


def _kept_tokens(machine: SimMachine) -> float:
    """Return the member's tokens in the last merge that it has adopted, and those that it has yet to merge."""
    host = node_of(machine).mode.merge_host
    unmerged = statistics.fmean(node_of(machine).tokens - shard.settled for shard in host.progress.shards)
    return work_of(host.held.record.work if host.held.record else (), machine.peer).tokens + unmerged
