"""What ``gossamer train change`` does, for simulated nodes. The functions raise GossamerError or OSError."""

from collections.abc import Callable

from gossamer.common.errors import GossamerError
from gossamer.node.changes.deciding import Proposal, decide
from gossamer.node.planning.remaining_run import rest_of
from gossamer.node.rules.plans import last_undoable
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.weights.mode import WeightsNode
from gossamer.node.weights.status import run_step
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import RunSpec


async def change(
    node: WeightsNode, edit: Callable[[RunSpec], RunSpec] = lambda spec: spec, undoes: Change | None = None
) -> RunSpec:
    """``edit`` changes the rest of the run."""
    run = await StoredRun.read(node.runtime.disk, PastRun(node.contact.run_id, node.spec, 0))
    done = min(run_step(node.mode), run.spec.train.steps - 1)
    proposal = Proposal(edit(rest_of(run, done)), done, undoes=undoes)
    return await decide(node, proposal, step=done, peak_rate=0.0)


async def undo(node: WeightsNode) -> RunSpec:
    """Return to the weights from before the last change that is in force, and go on with the present rest."""
    if (undone := last_undoable(node.spec)) is None:
        raise GossamerError("there is no change of plan to undo")
    return await change(node, undoes=undone)
