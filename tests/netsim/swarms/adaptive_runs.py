"""Simulated runs with an adaptive schedule, unequal speeds and limited uplinks."""

import dataclasses

from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.queries import have_one_model
from tests.netsim.checked_world import STEP_S
from tests.netsim.waiting import until

ADAPTIVE = """
name = "adaptive"
init = "shared"
[train]
steps = {steps}
[exchange]
every_steps = 4
[schedule]
preset = "adaptive"
[merge]
period_s = 5
[outer]
kind = "nesterov"
rate = 1.0
momentum = 0.0
wire = "nf2"
variance_correction = true
scale_with_swarm = true
"""
STEPS = 120

RUN_S = STEPS * STEP_S
LARGER = QuadraticProblem(dimension=1 << 17, noise=0.0)
"""A contribution has 35 kB."""


async def run_to_end(nodes):
    """Return the duration of the run and its records, oldest first."""
    records = {}

    def have_finished():
        if (head := nodes[0].mode.merger.head_record) is not None:
            records[head.record.height] = head.record
        return all(node.phase == "finished" for node in nodes)

    duration_s = await until(have_finished, 10 * RUN_S, poll_s=0.05)
    assert have_one_model(nodes)
    return duration_s, list(records.values())


def merges_with(records, machine):
    return sum(any(each.peer == machine.peer for each in record.contributors) for record in records)


def set_speeds(world, *speeds):
    for machine, speed in zip(world.machines, speeds, strict=True):
        machine.costs = dataclasses.replace(machine.costs, step_s=STEP_S / speed, evaluate_s=0.0)


def limit_uplinks(world, *rates):
    set_speeds(world, *[1] * len(rates))
    for machine, rate in zip(world.machines, rates, strict=True):
        world.network.set_bandwidth(machine.peer, up_bytes_per_s=rate, down_bytes_per_s=100 * rate)
