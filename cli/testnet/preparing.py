"""Turns the options of ``testnet up`` into a ``LaunchPlan``. It plans and pins the run as ``gossamer run`` does."""

import contextlib
import os
from dataclasses import replace
from pathlib import Path

import trio
import typer
from msgspec import structs

from gossamer.cli.commands.quick_start import plan_spec
from gossamer.cli.common import CommandContext, parse_path
from gossamer.cli.inputs.data_options import mixed_data, resolve_columns
from gossamer.cli.inputs.new_run_options import NewRunOptions, as_arguments
from gossamer.cli.inputs.settings import data_settings
from gossamer.cli.testnet.folder import (
    another_testnet,
    forget_preparation,
    is_claimed,
    lock_folder,
    supervisor_home,
)
from gossamer.cli.testnet.options import UpOptions
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.cli.views.advice import display_path
from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning import saved_specs
from gossamer.node.planning.data_files import locate_data, resolve_data_path
from gossamer.node.planning.founder import as_requested, founder_of
from gossamer.node.planning.length import Length, find_local_model, plan_length
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import LengthRequest, RunRequest
from gossamer.node.runs.pair_files import copy_pairs
from gossamer.node.runs.spec_files import read_in_home
from gossamer.node.starting.base_model import base_of, inspecting_trainer, needs_base_model, pin_base_model
from gossamer.node.starting.planner import Planner
from gossamer.training.spec.run_spec import RunSpec, check_startable, load_run_spec, run_id
from gossamer.training.spec.schedules import check_fan_out

SPEC_OVERRIDES = ("--steps", "--epochs")
"""The options of a new run that can also change a spec from ``--run``."""


def prepare_launch(common: CommandContext, options: UpOptions, new_run: NewRunOptions) -> LaunchPlan:
    """Do everything that precedes the start of the nodes. Raises GossamerError or BadParameter."""
    request = _request(common, options, new_run)
    columns = resolve_columns(options.columns, os.environ)
    config = structs.replace(
        data_settings(Path(os.devnull), columns),  # The nodes do not read this home's settings.
        device=options.device or "auto",
        base_path=options.base and options.base.resolve(),
    )
    folder = options.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    with lock_folder(folder):
        if options.fresh or not is_claimed(folder):
            forget_preparation(folder)
        options = replace(options, folder=folder)
        spec, config = _prepare_run(common, options, request, config)
        alone_spec = _for_one_machine(common, spec, request, config) if options.alone else None
    is_in_hub_cache = spec.shared_data and spec.shared_data.name
    return LaunchPlan(
        folder=folder,
        spec=spec,
        nodes=options.nodes,
        alone=options.alone,
        keep=options.keep or options.detach,
        kill_demo=options.kill_demo,
        fresh=options.fresh,
        base=config.base_path,
        data=None if is_in_hub_cache else config.data_path,
        mixed_data=request.mix.paths,
        device=options.device,
        columns=columns,
        real_run=_real_run(options, new_run),
        alone_spec=alone_spec,
        estimate=_estimate(options, spec, config),
    )


def _request(common: CommandContext, options: UpOptions, new_run: NewRunOptions) -> RunRequest:
    new_run.check_without_spec(options.run)
    if new_run.model is not None and options.base is not None:
        raise typer.BadParameter("--model cannot be combined with --base")
    data, mix = mixed_data([*map(parse_path, new_run.data or ())], new_run.mix)
    request = new_run.request(data, mix, public=options.public, starts_here=True)
    unused = [flag for flag in saved_specs.given_options(request) if flag not in SPEC_OVERRIDES]
    if options.run is not None and unused:
        raise typer.BadParameter(f"{', '.join(unused)} can only describe a new run: leave out --run")
    return replace(request, testnet_nodes=options.nodes + options.alone)


def _prepare_run(
    common: CommandContext, options: UpOptions, request: RunRequest, config: NodeConfig
) -> tuple[RunSpec, NodeConfig]:
    """Return the pinned spec, and ``config`` with the paths of the base model and the data."""
    if options.run is not None:
        spec = _spec_from_file(
            common, supervisor_home(options.folder), options.run, request.length.steps, options.base
        )
    elif request.model is None:
        spec = _builtin_spec(common, options, request, config)
    else:
        spec = _model_spec(common, options, request, config)
        config = structs.replace(config, base_path=base_of(request.model, spec))
    if spec.stewards:  # The first node gets this key.
        spec = structs.replace(spec, stewards=(founder_of(supervisor_home(options.folder)),))
    else:
        spec = _with_founder(options, spec)
    if options.seed is not None:
        spec = structs.replace(spec, seed=options.seed)
    check_fan_out(spec, options.nodes)
    config = structs.replace(config, data_path=resolve_data_path(spec, request.data, os.environ))
    spec, config = _pin(spec, config, options.folder)
    if options.run is not None:
        spec = _with_epochs(
            common, spec, LengthRequest(epochs=request.length.epochs, members=options.nodes), config
        )
    return spec, config


def _with_founder(options: UpOptions, spec: RunSpec) -> RunSpec:
    """Let the first node change the plan, unless the testnet has already begun with another founder."""
    if (begun := options.folder / "run.toml").exists() and is_claimed(options.folder) and not options.fresh:
        return structs.replace(spec, founder=load_run_spec(begun).founder)
    if options.run and not spec.founder:
        return spec
    return structs.replace(spec, founder=founder_of(supervisor_home(options.folder)))


def _for_one_machine(
    common: CommandContext, spec: RunSpec, request: RunRequest, config: NodeConfig
) -> RunSpec | None:
    """Return the baseline's spec, if the swarm's steps were chosen for several members."""
    if request.model is not None or request.length.epochs is None:
        return None
    return _length(common, spec, LengthRequest(epochs=request.length.epochs), config).spec


def _model_spec(
    common: CommandContext, options: UpOptions, request: RunRequest, config: NodeConfig
) -> RunSpec:
    home = supervisor_home(options.folder)
    if file := saved_specs.find_spec_file(home, request):
        return load_run_spec(file)
    if is_claimed(options.folder) and not options.fresh:
        raise another_testnet(options.folder)
    with contextlib.closing(Planner()) as planner:
        file, plan = plan_spec(common, home, request, config, planner)
    _print_coverage(common, replace(plan.length, members=options.nodes))
    return load_run_spec(file)


def _builtin_spec(
    common: CommandContext, options: UpOptions, request: RunRequest, config: NodeConfig
) -> RunSpec:
    length = replace(request.length, members=options.nodes)
    plan = plan_run(replace(request, name=request.name or "testnet", length=length), config, common.doing)
    _print_coverage(common, plan.length)
    return as_requested(supervisor_home(options.folder), request, plan.spec) if request.public else plan.spec


def _spec_from_file(
    common: CommandContext, home: Home, file: Path, steps: int | None, base: Path | None
) -> RunSpec:
    read = read_in_home(home, file)
    spec = read.spec
    copy_pairs(spec, common.home, home)
    if read.note:
        common.hint(f"note      {read.note}")
    if spec.start and (base is None or spec.one_byte):
        raise GossamerError(
            f"the run {spec.name} continues from weights that a testnet does not have",
            why="they are in the home of a node that has trained before",
            fix=[
                f"start it there: gossamer run --run {file}",
                *([] if spec.one_byte else ["or export the weights and pass the file: --base FILE"]),
            ],
        )
    return structs.replace(spec, train=structs.replace(spec.train, steps=steps or spec.train.steps))


def _pin(spec: RunSpec, config: NodeConfig, folder: Path) -> tuple[RunSpec, NodeConfig]:
    """Hash, draw or calibrate the base model once for all nodes."""
    home = supervisor_home(folder)
    pinned = spec
    if needs_base_model(spec, explicit=config.base_path is not None):
        with inspecting_trainer(spec) as trainer:
            pinned = trio.run(pin_base_model, spec, config, home, trainer)
    check_startable(pinned)
    if spec.needs_random_weights:
        config = structs.replace(config, base_path=home.random_base_folder(run_id(spec)))
    return pinned, config


def _with_epochs(common: CommandContext, spec: RunSpec, asked: LengthRequest, config: NodeConfig) -> RunSpec:
    _print_coverage(common, length := _length(common, spec, asked, config))
    return length.spec


def _length(common: CommandContext, spec: RunSpec, asked: LengthRequest, config: NodeConfig) -> Length:
    location, model = locate_data(config.data_path, config), find_local_model(spec, config.base_path)
    return plan_length(spec, asked, location, model, config, doing=common.doing, timed=False)


def _print_coverage(common: CommandContext, length: Length) -> None:
    who = "the node covers" if length.members == 1 else f"together, the {length.members} nodes cover"
    common.hint(f"{who} {length.coverage()}")


def _estimate(options: UpOptions, spec: RunSpec, config: NodeConfig) -> str:
    if spec.one_byte:
        return ""
    inputs = as_arguments(
        ("--data", config.data_path),
        ("--base", config.base_path),
        ("--columns", options.columns),
        ("--nodes", max(2, options.nodes)),
    )
    return shell.join(["gossamer", "sim", "compare", display_path(options.folder / "run.toml"), *inputs])


def _real_run(options: UpOptions, new_run: NewRunOptions) -> str:
    """Return the command that starts the same job for others to join. The built-in demo has none."""
    if new_run.model is not None:
        job = new_run.arguments()
    elif options.run is not None:
        data = new_run.data[-1] if new_run.data else None
        job = as_arguments(("--run", options.run), ("--base", options.base), ("--data", data))
    else:
        return ""
    node = as_arguments(
        ("--columns", options.columns),
        ("--device", options.device),
        ("--public", options.public),
        ("--private", options.private),
    )
    return shell.join(["gossamer", "run", *job, *node])
