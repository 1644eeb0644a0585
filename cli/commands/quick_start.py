"""``gossamer run --model``: plan a run as ``train new`` does, or find its spec again."""

import math
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from gossamer.cli.commands.start_notices import detail
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.new_run_options import NewRunOptions
from gossamer.common.imports import large_imports
from gossamer.common.system import shell
from gossamer.node.daemon.monitoring.terminal import TERMINAL
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning import saved_specs
from gossamer.node.planning.request import Mix, RunRequest
from gossamer.node.starting.planner import Planner
from gossamer.node.starting.resolving import StartRequest, check_can_found

if TYPE_CHECKING:
    from gossamer.node.planning.plan import RunPlan

SHORT_RUN_S = 300.0
"""A friend needs about this long to receive an invite, and to download and load the model."""


def request_of(
    common: CommandContext, start: StartRequest, options: NewRunOptions, mix: Mix
) -> RunRequest | None:
    """Return the new run that the options describe, or None without ``--model``. Raises BadParameter."""
    config = start.config(common.home)
    flags = start.settings
    if options.model is None:
        of_run = replace(options, epsilon=None)  # For an existing run, it is only this member's limit.
        if given := saved_specs.given_options(of_run.request(None, mix, public=False, starts_here=True)):
            raise typer.BadParameter(f"{', '.join(given)} can only describe a new fine-tune: add --model")
        return None
    if flags["forward_only"] and not options.one_byte:
        raise typer.BadParameter("--forward-only needs one-byte mode: add --one-byte")
    check_can_found(config)
    if flags["base_path"] is not None or start.is_rendezvous:
        raise typer.BadParameter("--model cannot be combined with --base or --bootstrap-only")
    request = replace(options, epsilon=config.epsilon).request(
        config.data_path, mix, public=config.public, starts_here=True
    )
    if options.share_data and flags["data_path"] is None:  # The setting may name data for other runs.
        raise typer.BadParameter("--share-data needs the data to share: name it with --data")
    return request


def spec_file_for(common: CommandContext, request: RunRequest, config: NodeConfig, planner: Planner) -> Path:
    """Return the spec that an earlier start saved for ``request``, or else plan one. Raises GossamerError."""
    home = common.home
    if file := saved_specs.find_spec_file(home, request):
        detail(common, f"spec      {file}, from an earlier start")
        return file
    with home.lock():
        similar = saved_specs.similar_run(home, request)
        file, plan = plan_spec(common, home, request, config, planner)
    if not config.wait_for and (plan.length.duration_s or math.inf) < SHORT_RUN_S:
        common.hint(
            "friends   this run may end before a friend can join; to wait for one, stop and add --wait-for 2"
        )
    if similar:
        common.warn(
            f"new run   the options differ from those of {similar}, so this run starts at step 0\n"
            f"          to return to that one, stop and run: gossamer run --run {shell.quote(similar)}"
        )
    elif earlier := saved_specs.run_without_data(home, request):
        common.warn(
            f"new run   this data is not recognized as that of {earlier}, so this run starts at step 0\n"
            f"          to go on with that one, stop and run: gossamer run --run {shell.quote(earlier)}"
            f" --data {shell.quote(str(request.data))}"
        )
    return file


def plan_spec(
    common: CommandContext, home: Home, request: RunRequest, config: NodeConfig, planner: Planner
) -> tuple[Path, RunPlan]:
    """Plan a run, describe it, and save its spec in ``home``, which the caller has locked. Raises GossamerError."""
    with home.translate_errors(), common.activity("inspecting the model and the data"):
        name = saved_specs.unused_name(home, request)
        plan = planner.plan(replace(request, name=name, home=home), config, common.doing)
        file = saved_specs.save_spec(home, request, plan.spec)
    with large_imports():
        from gossamer.cli.views import plan as view

    if warning := view.unused_gpu_warning(plan):
        common.hint(warning)
    TERMINAL.show(view.summary_rows(plan, request))
    if not common.json:
        lines = view.plan_lines(plan, request)
        if not request.name and (request.public or request.share_data):
            lines.insert(0, view.name_line(name))
        detail(common, "\n".join(lines))
    detail(common, f"written  {file}")
    return file, plan
