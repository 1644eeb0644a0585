"""Starts a command again if it has met another plan before its node was up, or a change by an earlier version."""

import gc

import trio

from gossamer.cli.common import CommandContext
from gossamer.node.runs.past_runs import has_model, past_run
from gossamer.training.spec.run_spec import RunSpec


def follow(common: CommandContext, run: bytes) -> RunSpec:
    """Return the spec of the run in which ``run`` goes on, which is usually its own. Raises GossamerError."""
    from gossamer.node.runs.successors import enter_decided_run

    gc.unfreeze()  # The last node's weights would stay in memory.
    gc.collect()
    past = past_run(home := common.home, run)
    assert past is not None
    with home.lock(), home.translate_errors():
        if (successor := trio.run(enter_decided_run, home, past)) is None:
            return past.spec
        if has_model(home, past) or any(home.run_folder(run).glob("data*")):
            from gossamer.node.changes.purging import delete_withdrawn  # It loads PyTorch.

            delete_withdrawn(home, successor)
    if has_model(home, past):
        common.warn(
            "the plan was changed with an earlier version, so this node joins it as a newcomer."
            f" Its own weights stay here: gossamer export --run {run.hex()[:16]} --which live --out PATH"
        )
    return successor
