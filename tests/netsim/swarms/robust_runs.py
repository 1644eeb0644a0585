"""Starts and inspects simulated runs with robust merging."""

from gossamer.netsim.world.queries import head_of, head_record_of, height_of
from gossamer.node.daemon.control.describe import describe
from gossamer.node.model.requests import ModelFacts
from tests.netsim.checked_world import simulate
from tests.netsim.plain_specs import plain_spec
from tests.netsim.waiting import until

PRIVATE = plain_spec("""
name = "robust"
init = "shared"
[train]
steps = 6000
[schedule]
preset = "every"
[exchange]
every_steps = 20
[merge]
period_s = 15
wait_s_max = 5
robust = true
[outer]
kind = "nesterov"
rate = 1.0
momentum = 0.0
variance_correction = true
""")
"""A merge every two seconds."""


def run(script, *, spec=PRIVATE, machines=4, seed=1, checked=True):
    assert simulate(script, spec=spec, machines=machines, seed=seed, checked=checked) == []


def head(node):
    return head_record_of(node)


def records(node):
    found, digest = [], head_of(node)
    while committed := node.mode.merge_chain().get(digest):
        found.insert(0, committed.record)
        digest = committed.record.parent
    return found


def status(node):
    return describe(node, ModelFacts(device="cpu", parameters=0, unit="byte"), name="")


async def merges(nodes, count, timeout_s=120):
    height = max(height_of(node) for node in nodes) + count
    await until(
        lambda: all(node.mode.merger.statistics().adopted_height >= height for node in nodes), timeout_s
    )


async def start(world, corrupt=None, *, faulty=1):
    """Start all machines, of which the last are faulty, and return the honest nodes."""
    if corrupt is not None:
        for machine in world.machines[-faulty:]:
            machine.corrupt = corrupt
    await world.start_all()
    return [machine.node for machine in world.machines if machine.honest]
