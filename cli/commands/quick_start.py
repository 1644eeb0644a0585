"""``gossamer run --model``: plan a run as ``train new`` does, or find its spec again."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import typer

from gossamer.cli.commands.node_options import TuningFlags
from gossamer.cli.commands.start_notices import detail
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.data_options import DataOptions
from gossamer.cli.inputs.length_options import LengthOptions
from gossamer.common.imports import large_imports
from gossamer.common.system import shell
from gossamer.node.daemon.monitoring.terminal import TERMINAL
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning import saved_specs
from gossamer.node.planning.request import Mix, RunRequest
from gossamer.node.starting.resolving import StartRequest, check_can_found


def request_of(
    common: CommandContext,
    start: StartRequest,
    model: str | None,
    tuning: TuningFlags,
    length: LengthOptions,
    usage: DataOptions,
    mix: Mix,
) -> RunRequest | None:
    """Return the new run that the options describe, or None without ``--model``. Raises BadParameter."""
    config, flags = start.config(common.home), start.settings
    request = RunRequest(
        name=tuning.name or "",
        model=model,
        full=tuning.full,
        from_scratch=tuning.from_scratch,
        size=tuning.size,
        share_data=tuning.share_data,
        length=length,
        usage=usage,
        mix=mix,
    )
    if model is None:
        if options := saved_specs.given_options(request):
            raise typer.BadParameter(f"{', '.join(options)} can only describe a new fine-tune: add --model")
        return None
    if flags["forward_only"]:
        raise typer.BadParameter(
            "--forward-only needs one-byte mode: write the run spec with gossamer train new run.toml --one-byte"
        )
    check_can_found(config)
    if flags["base_path"] is not None or start.is_rendezvous:
        raise typer.BadParameter("--model cannot be combined with --base or --bootstrap-only")
    if not model.strip() or config.data_path is None:
        raise typer.BadParameter("a new run needs a model and your data: --model NAME --data PATH")
    if tuning.share_data and flags["data_path"] is None:  # The setting may name data for other runs.
        raise typer.BadParameter("--share-data needs the data to share: name it with --data")
    if os.path.isdir(folder := os.path.expanduser(model)):
        model = os.path.abspath(folder)
    return replace(
        request,
        model=model,
        data=config.data_path,
        lora=not request.asks_for_all_weights,
        public=config.public,
        starts_here=True,
    )


def spec_file_for(common: CommandContext, request: RunRequest, config: NodeConfig) -> Path:
    """Return the spec that an earlier start saved for ``request``, or else plan one. Raises GossamerError."""
    if file := saved_specs.find_spec_file(common.home, request):
        detail(common, f"spec      {file}, from an earlier start")
        return file
    return _plan_spec(common, request, config)


def _plan_spec(common: CommandContext, request: RunRequest, config: NodeConfig) -> Path:
    home = common.home
    with home.lock(), home.translate_errors(), common.activity("inspecting the model and the data"):
        name, similar = saved_specs.unused_name(home, request), saved_specs.similar_run(home, request)
        with large_imports():
            from gossamer.cli.views import plan as view
            from gossamer.node.planning.process import plan_in_subprocess

        plan = plan_in_subprocess(replace(request, name=name), config, common.doing)
        file = saved_specs.save_spec(home, request, plan.spec)
    if warning := view.unused_gpu_warning(plan):
        common.hint(warning)
    TERMINAL.show(view.summary_rows(plan, request))
    if not common.json:
        lines = view.plan_lines(plan, request)
        if not request.name and (request.public or request.share_data):
            lines.insert(0, view.name_line(name))
        detail(common, "\n".join(lines))
    detail(common, f"written  {file}")
    if similar:
        common.warn(
            f"new run  the options differ from those of {similar}, so this run starts at step 0\n"
            f"         to return to that one, stop, and: gossamer run --run {shell.quote(similar)}"
        )
    elif earlier := saved_specs.run_without_data(home, request):
        common.warn(
            f"new run  this data is not recognized as that of {earlier}, so this run starts at step 0\n"
            f"         to go on with that one, stop, and: gossamer run --run {shell.quote(earlier)}"
            f" --data {shell.quote(str(request.data))}"
        )
    return file
