"""Short simulated runs of each kind, for tests of pauses and endings."""

import msgspec

from gossamer.netsim.world.queries import have_one_model
from gossamer.node.daemon.control.describe import describe
from gossamer.node.model.requests import ModelFacts
from tests.netsim.checked_world import EXCHANGING, SPEC, merging_every, simulate, with_merge
from tests.netsim.waiting import until

STEP_S = 0.5


def short(spec, steps=240, *, merge_s=4):
    """Return ``spec`` for a run of two minutes. A test that counts no merges is cheaper with a longer ``merge_s``."""
    spec = msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=steps))
    return merging_every(merge_s, spec, step_s=STEP_S)


FRIENDS, FIXED = short(SPEC), short(EXCHANGING)
STRANGERS = with_merge(FRIENDS, robust=True, newcomers="earned")
RUN_S = 240 * STEP_S


def run(script, spec=FRIENDS, machines=2):
    assert simulate(script, machines=machines, spec=spec, step_s=STEP_S) == []


def status_of(node):
    return describe(node, ModelFacts(device="cpu", parameters=1, unit="example"), "")


def problems_of(node):
    """Leave out the warning about the loss, whose threshold is meant for language models."""
    return [problem for problem in node.problems() if problem != node.mode.driver.learning_problem()]


async def finish(*nodes):
    await until(lambda: all(node.phase == "finished" for node in nodes), 2 * RUN_S)
    assert have_one_model(nodes)
