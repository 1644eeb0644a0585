"""``gossamer train continue``: write the run spec for a run that starts from an earlier result."""

from __future__ import annotations

import contextlib
import os
import shlex
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer
from msgspec.structs import asdict, replace
from rich.markup import escape

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.inputs.data_files import (
    ColumnsOption,
    detect_source,
    inspect_data,
    locate_data,
    resolve_data_path,
)
from gossamer.cli.inputs.data_options import DataOptions, with_context
from gossamer.cli.inputs.run_ids import find_run
from gossamer.cli.length.options import LengthOptions
from gossamer.cli.spec_file import NewFile, check_not_exists, write_run
from gossamer.common.errors import GossamerError
from gossamer.node.home.folder import AlreadyRunning
from gossamer.training.data.columns import Columns
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.sections import JsonlDataSpec, StdlibDataSpec, TextDataSpec

if TYPE_CHECKING:
    from gossamer.cli.length.context import ContextPlan
    from gossamer.cli.length.plan import Length
    from gossamer.node.model.past_runs import PastRun
    from gossamer.training.data.corpus import DataLocation
    from gossamer.training.spec.run_spec import RunSpec

_ORIGINS = {"live": "", "anchor": "the last merge of ", "best": "the best merge of "}


def continue_last(
    common: CommandContext,
    file: NewFile,
    asked: LengthOptions,
    usage: DataOptions,
    data: Annotated[
        Path | None,
        path_option(
            "--data",
            "PATH",
            help="Data that the new run will train on, which may be of another kind than before. Defaults"
            " to the setting data_path.",
        ),
    ] = None,
    columns: ColumnsOption = None,
    learning_rate: Annotated[
        float | None,
        typer.Option("--learning-rate", help="Peak learning rate. Defaults to that of the earlier run."),
    ] = None,
    run: Annotated[
        str | None,
        typer.Option(
            "--run",
            metavar="RUN_ID",
            help="Run to continue, by its name or at least 8 digits of its id. Defaults to the last run of this home.",
        ),
    ] = None,
    which: Annotated[
        Literal["anchor", "live", "best"],
        typer.Option(
            "--which",
            help="Weights to start from: this node's own (live), the last merge (anchor), or the merge with the"
            " lowest held-out loss (best).",
        ),
    ] = "live",
) -> None:
    """Write a run spec that continues training from the result of an earlier run.

    The node must be stopped. The result is a new run, so the other members need a new invite.
    By default, it is as long as the earlier run.
    """
    import trio

    from gossamer.node.model.continuation import continue_run
    from gossamer.node.model.past_runs import past_run
    from gossamer.training.spec.run_spec import needs_program

    check_not_exists(file)
    home = common.home
    past = past_run(home, home.last_run()) if run is None else find_run(home, run)
    if past is not None and past.spec.is_custom:
        raise needs_program(
            past.spec, "has no end to continue from", fix="start your program again: it resumes the run"
        )
    if past is None or not past.step:
        raise GossamerError(
            "there is no run to continue",
            why=f"{'the last run' if run is None else f'the run {run[:16]}'} in this home has no checkpoint",
            fix=["train first: gossamer run", "or name the home of a node that has trained: --home PATH"],
        )
    if home.lock_holder() is not None:
        raise AlreadyRunning(
            "the node in this home is running",
            why="the new run starts from the node's last checkpoint, and a home trains one run at a time",
            fix="stop it: gossamer stop",
        )
    with common.activity("measuring the data"):
        length, context = _continued_length(common, past, asked, usage, data, columns)
    with home.lock(), home.translate_errors():
        spec = trio.run(
            partial(continue_run, home, past, length.spec, learning_rate=learning_rate, which=which)
        )
    write_run(file, spec)
    taken = min(past.step, past.spec.train.steps)
    before = f"{past.spec.name} ({past.id.hex()[:16]}), {taken:,} of {past.spec.train.steps:,} steps"
    flags = [] if isinstance(spec.data, StdlibDataSpec) else ["--data", str(data or "PATH")]
    flags += ["--columns", str(columns)] if columns else []
    result = {
        "file": str(file),
        "name": spec.name,
        "start": spec.start,
        "continues": past.id.hex(),
        **(context.facts() if context else {}),
        **length.facts(),
    }
    lines = [
        f"from     {_ORIGINS[which]}{before}",
        *(context.lines() if context else ()),
        *length.lines(),
        f"written  {file}: {spec.train.steps:,} more steps",
        f"next     {shlex.join(['gossamer', 'run', '--run', str(file), *flags])}",
        "others   this is a new run, so invite them again once it has started: gossamer invite",
    ]
    common.print(result, escape(common.target.adapt("\n".join(lines))))


def _continued_length(
    common: CommandContext,
    past: PastRun,
    asked: LengthOptions,
    usage: DataOptions,
    data: Path | None,
    columns: Columns | None,
) -> tuple[Length, ContextPlan | None]:
    from gossamer.cli.length.context import plan_context
    from gossamer.cli.length.plan import find_local_model, plan_length
    from gossamer.node.home.config_file import load_config
    from gossamer.node.model.files import FOLDER
    from gossamer.training.spec.defaults import for_new_run

    if usage.context and not isinstance(past.spec.model, HuggingFaceSpec):
        raise typer.BadParameter("--context cannot change for a built-in model, whose weights depend on it")
    common.show_log()
    if data is not None:
        resolve_data_path(past.spec, data, {})
    with contextlib.suppress(GossamerError):  # The node reports broken settings when it starts.
        config = load_config(common.home.config_file, os.environ).config
        data, columns = data or config.data_path, columns or Columns.parse(config.columns)
    model = find_local_model(past.spec, common.home.run_folder(past.id) / FOLDER)
    location = locate_data(data, columns, common.home.config_file)
    spec, context = for_new_run(_with_source_of(location, past.spec)), None
    if model is not None:
        has_data = location.path and location.path.exists() and not isinstance(spec.data, StdlibDataSpec)
        summary = inspect_data(data, columns, common.home.config_file) if data and has_data else None
        context = plan_context(spec, model.pretrained, summary, asked=usage.context)
        context.check()
        spec = with_context(spec, context.context)
    return plan_length(usage.apply(spec), asked, location, model), context


def _with_source_of(location: DataLocation, spec: RunSpec) -> RunSpec:
    """Return ``spec`` with the ``data.source`` that suits the new data: text or records."""
    if (
        location.path is None
        or not location.path.exists()
        or not isinstance(spec.data, TextDataSpec | JsonlDataSpec)
    ):
        return spec
    kind = JsonlDataSpec if detect_source(location) == "jsonl" else TextDataSpec
    return replace(spec, data=kind(**asdict(spec.data)))
