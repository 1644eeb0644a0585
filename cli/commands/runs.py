"""Commands that list and remove the runs in a home."""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from msgspec.structs import replace
from rich.text import Text

from gossamer.cli.common import CommandContext, command
from gossamer.cli.inputs.confirmation import can_ask, confirm
from gossamer.cli.inputs.run_ids import find_run, is_last
from gossamer.cli.views.status import plain_table
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.system import shell
from gossamer.common.system.files import delete_tree, unlimited_path
from gossamer.node.description.rows import result_rows, warning_rows
from gossamer.node.description.texts import one_line
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.node.status import EMPTY_STATUS
from gossamer.training.spec.models import HuggingFaceSpec, ModelSpec, describe_model

if TYPE_CHECKING:
    from gossamer.node.runs.past_runs import PastRun
    from gossamer.node.runs.stored_run import StoredRun

runs_app = typer.Typer(help="List the runs in this home, or remove one.")


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    run_id: str
    model: str
    step: int
    """Of the newest checkpoint."""
    run_step: int
    """How many of ``steps_total`` the whole run has behind it."""
    steps_total: int
    """0 if the members' own programs decide."""
    loss: float | None
    """The held-out loss of the merge that `export` writes, if it was measured."""
    bytes: int
    is_last: bool
    """True for the run that commands use by default."""
    is_private: bool
    is_finished: bool
    is_closed: bool
    """True for a run of an earlier version, which trains on only in a successor."""


@command(runs_app, is_default=True)
def runs(common: CommandContext) -> None:
    """List the runs in this home, with their progress, held-out loss and size on disk."""
    from gossamer.node.runs.past_runs import past_runs, trained_plan, unreadable_runs
    from gossamer.node.runs.plans import latest_plans

    latest = [trained_plan(common.home, run) for run in latest_plans(past_runs(common.home))]
    summaries = [_summary(common.home, _open(common.home, run)) for run in latest]
    summaries.sort(key=lambda each: (not each.is_last, each.name))
    table = plain_table(
        "", "name", "run", "model", "step", "loss", "size", right=("step", "loss", "size"), no_wrap=("run",)
    )
    for each in summaries:
        table.add_row(
            "*" if each.is_last else "",
            each.name + (" (closed)" if each.is_closed else " (private)" if each.is_private else ""),
            each.run_id[:16],
            Text(each.model),
            _progress(each),
            "" if each.loss is None else f"{each.loss:.4f}",
            format_bytes(each.bytes),
        )
    errors = unreadable_runs(common.home)
    unreadable = [{"folder": str(error.folder), "problem": error.why} for error in errors]
    none = "this home has no runs that can be read" if errors else "this home has no runs"
    common.print({"runs": summaries, "unreadable": unreadable}, table if summaries else none)
    for error in errors:
        common.warn(f"warning   {error.what}: {error.why}\nfix       {error.fixes[0]}")
    if len(summaries) > 1:
        common.hint(
            "* is the default. To use another, pass --run NAME to run, status, export, chat and so on"
        )


@command(runs_app, "remove")
def remove(
    common: CommandContext,
    run: Annotated[
        str, typer.Argument(metavar="RUN", help="The run's name, or at least 8 digits of its id.")
    ],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Remove it even if a continued run that has not begun needs it.")
    ] = False,
) -> None:
    """Delete a run's weights, checkpoints, base model, plan and swarm key from this home.

    Exports, your data and the other members are not affected.
    """
    from gossamer.node.planning.saved_specs import spec_files_of
    from gossamer.node.runs.continuations import forget_continuation, waiting_continuations
    from gossamer.node.runs.past_runs import trained_plan
    from gossamer.node.runs.plans import latest_plans, stored_plans
    from gossamer.node.runs.subspace_files import forget_subspace
    from gossamer.node.runs.successors import successor_of

    home = common.home
    past = find_run(home, run, earlier_plan="folder")
    plans = stored_plans(home, past.spec)
    if (
        past.spec.name != run
        and past not in latest_plans(plans)
        and past != trained_plan(home, latest_plans(plans)[0])
    ):
        raise GossamerError(
            f"{run} is an earlier plan of {past.spec.name}, and was not removed",
            why="it holds a part of that run's history, and its weights are deleted when they are no longer needed",
            fix=f"to delete the whole run: gossamer runs remove {shell.quote(past.spec.name)}",
        )
    summary, is_running = _summary(home, _open(home, past)), home.lock_holder() is not None
    if is_running and summary.is_last:
        raise AlreadyRunning(
            f"the node in this home is in the run {summary.name}",
            why="it is using the run's files",
            fix="stop it: gossamer stop",
        )
    if not force and (waiting := waiting_continuations(home, past.id)):
        raise _still_needed(summary, waiting[0].name, shell.quote(str(waiting[0])))
    successor = successor_of(home, past) if past.spec.is_closed else None
    if not force and successor and not successor.own_step:
        raise _still_needed(summary, "its successor", successor.id.hex()[:16])
    if not yes:
        _confirm(summary)
    with contextlib.nullcontext() if is_running else home.lock(), home.translate_errors():
        if summary.is_last:
            home.forget_run()
        forget_subspace(home, past.spec)
        if past.own_step:
            forget_continuation(home, past.spec)
        for plan in plans:
            for file in spec_files_of(home, plan):
                file.unlink(missing_ok=True)
            if (notes := home.data_notes_folder(plan.id)).exists():
                delete_tree(notes)
            delete_tree(home.run_folder(plan.id))
    common.print(summary, f"removed {summary.name} ({summary.run_id[:16]}), {format_bytes(summary.bytes)}")


def describe_stored_run(common: CommandContext, name: str | None) -> None:
    """Say on standard error what the home holds, for a command that has found no node."""

    from gossamer.node.runs.past_runs import last_stored_run

    past = last_stored_run(common.home) if name is None else find_run(common.home, name, earlier_plan="run")
    if not common.json and past is not None:
        stored = _open(common.home, past)
        run, result = _summary(common.home, stored), stored.result
        loss = "" if result or run.loss is None else f", held-out loss {run.loss:.4f}"
        status = stored.history.whole(replace(EMPTY_STATUS, result=result, stop_reason=stored.stop_reason))
        rows = [
            ("run", f"{run.name} ({run.run_id[:16]}), {run.model}"),
            *(("plan", change.text) for change in status.changes),
            *((row.label, row.text) for row in (*result_rows(status), *warning_rows(status))),
            ("disk", f"step {_progress(run)}{loss}, {format_bytes(run.bytes)}"),
        ]
        for label, text in rows:
            common.hint(f"{label:<{7 if result else 5}} {one_line(text)}")


def _still_needed(run: RunSummary, by: str, argument: str) -> GossamerError:
    return GossamerError(
        f"{run.name} was not removed, because {by} continues from it",
        why="until the continued run has trained, it needs this run's weights and its place in the data",
        fix=[
            f"start that run first: gossamer run --run {argument}",
            f"or give it up: gossamer runs remove {run.run_id[:16]} --force",
        ],
    )


def _confirm(run: RunSummary) -> None:
    if not can_ask():
        raise GossamerError(
            f"{run.name} was not removed",
            why="there is no terminal to ask for confirmation",
            fix=f"confirm it in advance: gossamer runs remove {run.run_id[:16]} --yes",
        )
    question = f"Delete {run.name} ({run.run_id[:16]}) at step {_progress(run)}, {format_bytes(run.bytes)}?"
    if not confirm(f"{question} This cannot be undone."):
        raise GossamerError(f"{run.name} was not removed", why="it was not confirmed")


def _progress(run: RunSummary) -> str:
    if run.is_finished and run.step < run.steps_total:  # Other members took the rest, or it ended early.
        return f"{run.step:,}, finished"
    return f"{run.run_step:,} of {run.steps_total:,}" if run.steps_total else f"{run.step:,}"


def _open(home: Home, run: PastRun) -> StoredRun:
    import trio

    from gossamer.node.runs.stored_run import StoredRun

    return trio.run(StoredRun.open, home, run)


def _summary(home: Home, run: StoredRun) -> RunSummary:
    from gossamer.node.runs.plans import stored_plans

    spec, (done, total) = run.spec, run.whole_progress
    return RunSummary(
        name=spec.name,
        run_id=run.id.hex(),
        model=_model_text(spec.model),
        step=run.history.plans.steps.get(run.history.own_peer, 0) + run.own_step,
        run_step=run.own_step if spec.is_custom else done,
        steps_total=0 if spec.is_custom else total,
        loss=run.losses.after,
        bytes=sum(_size_of(home.run_folder(plan.id)) for plan in stored_plans(home, spec)),
        is_last=is_last(home, run),
        is_finished=run.is_finished,
        is_closed=spec.is_closed,
        is_private=home.swarm_key_file(run.id).exists(),
    )


def _model_text(model: ModelSpec) -> str:
    size = "" if isinstance(model, HuggingFaceSpec) else f", {model.parameters:,} parameters"
    return describe_model(model) + size


def _size_of(folder: Path) -> int:
    """Return the bytes that deleting ``folder`` would free. A file with other hard links would remain."""
    size = 0
    for path in unlimited_path(folder).rglob("*"):
        with contextlib.suppress(OSError):  # A running node deletes files.
            status = path.lstat()
            size += 0 if path.is_dir() or status.st_nlink > 1 else status.st_size
    return size
