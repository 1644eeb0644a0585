"""Carries a closed run of users' own programs over to its successor.

Such a spec names no initial weights, so all members derive the same successor. Each enters it with the weights and the
step that it has, and their first merge averages them.
"""

from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.model.last_result import stored_model
from gossamer.node.model.stored_weights import stored_weights
from gossamer.node.runs import program_state, successors
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.run_spec import RunSpec, run_id


async def succeed_loop(home: Home, closed: PastRun) -> RunSpec:
    """Store the successor of ``closed``, and return its spec. Raises GossamerError."""
    spec = successors.unchanged_successor(closed.spec)
    with home.lock(), home.translate_errors(), successors.assembling(home, closed) as folder:
        run = await StoredRun.open(home, closed)
        if checkpoint := await Checkpoints(run.disk).load():
            weights, _ = await stored_weights(run, (await stored_model(home, run, run.spec))[1], "live")
            tokens = int(read_safetensors(checkpoint.state)[1]["tokens"])
            parts = program_state.checkpoint_parts(run_id(spec), weights, checkpoint.step, tokens)
            await Checkpoints(LocalDisk(folder)).save(checkpoint.step, parts)
        successors.commit(home, closed, spec, folder, (*successors.KEPT, program_state.FILE))
    return spec
