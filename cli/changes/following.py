"""Takes the command of a member from a run whose plan has changed to its successor."""

import gc
import os
from functools import partial

import trio
import typer

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.confirmation import agrees
from gossamer.common.errors import UsageError
from gossamer.node.home.disk import LocalDisk
from gossamer.node.runs.past_runs import has_model, past_run
from gossamer.training.spec.run_spec import RunSpec, run_id

MOVE_S_MAX = 6 * 3600
"""A service manager restarts a node that is not up again by then. Its downloads then resume."""


def follow(common: CommandContext, run: bytes, name: str, *, is_rendezvous: bool = False) -> RunSpec:
    """Store the successor of ``run`` and return it. Raises GossamerError if it lacks a consent that it needs."""
    from gossamer.cli.changes.view import rows_text
    from gossamer.node.changes.entering import decided_successor, enter_successor
    from gossamer.node.daemon.context import run_with_status
    from gossamer.node.daemon.process.service_manager import ServiceManager
    from gossamer.node.rules.plans import changes_of

    ServiceManager(os.environ, pid=os.getpid()).report_moving(timeout_s=MOVE_S_MAX)
    gc.unfreeze()  # The last node's weights would stay in memory.
    gc.collect()
    past = past_run(home := common.home, run)
    assert past is not None
    successor = trio.run(decided_successor, LocalDisk(home.run_folder(run)), past.spec)
    assert successor is not None
    if past_run(home, run_id(successor)) is None:
        if has_model(home, past):  # To a newcomer, the present plan is the only one.
            missed = [each.what for each in changes_of(successor) if each not in changes_of(past.spec)]
            common.warn(rows_text([("plan", what or "has changed") for what in missed]))
        _check_consent(past.spec, successor)
        trio.run(run_with_status, home, name, successor, partial(enter_successor, home, past, successor))
    if past_run(home, run_id(successor)) is None:
        raise typer.Exit  # The user has stopped it.
    before, after = ({each.listing for each, _ in spec.shared_sources} for spec in (past.spec, successor))
    if not is_rendezvous or successor.withdrawals or before - after:
        from gossamer.node.changes.purging import delete_withdrawn  # It loads PyTorch.

        with home.translate_errors():
            delete_withdrawn(home, successor)
    return successor


def _check_consent(spec: RunSpec, successor: RunSpec) -> None:
    from gossamer.node.rules.following import needs_consent

    if (reasons := "; ".join(needs_consent(spec, successor))) and not agrees(
        f"Unlike before, {reasons}. Go on?"
    ):
        raise UsageError(
            "the new plan needs your consent, so this node has stopped",
            why=reasons,
            fix="to answer the question, type in a terminal: gossamer run",
        )
