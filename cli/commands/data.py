"""``gossamer data show``: the training data as the model sees it."""

import contextlib
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, command, path_option
from gossamer.cli.inputs.data_options import ColumnsOption, single_data
from gossamer.cli.inputs.run_ids import find_run, names_a_run
from gossamer.cli.inputs.settings import DeviceOption
from gossamer.common.errors import GossamerError
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.data_files import inspect_location, locate_data
from gossamer.node.planning.request import RunRequest
from gossamer.node.runs.run_options import load_run_config
from gossamer.training.spec.models import CustomSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.sections import StdlibDataSpec

if TYPE_CHECKING:
    from gossamer.node.planning.teaching.other_models import OtherModel
    from gossamer.training.data.loading.location import DataLocation
    from gossamer.training.models.pretrained import Pretrained
    from gossamer.training.spec.run_spec import RunSpec

data_app = typer.Typer(help="Inspect training data, or write sample data.", no_args_is_help=True)


@command(data_app)
def show(
    common: CommandContext,
    paths: Annotated[
        list[Path] | None,
        path_option(
            "--data", "PATH", help="File, folder or Hub data set to show. Defaults to the run's data."
        ),
    ] = None,
    run: Annotated[
        Path | None,
        path_option(
            "--run",
            "FILE|RUN",
            help="Run spec, or run in this home, that reads the data. Without it or --model, the last run is used.",
        ),
    ] = None,
    models: Annotated[
        list[str] | None,
        typer.Option(
            "--model",
            metavar="NAME|DIR",
            help="Read the data as a new run of this Hugging Face model would. Repeat it to compare models.",
        ),
    ] = None,
    base: Annotated[
        Path | None, path_option("--base", "PATH", help="Directory of the model of --run.")
    ] = None,
    columns: ColumnsOption = None,
    device: DeviceOption = None,
    count: Annotated[
        int, typer.Option("--examples", metavar="N", min=0, max=1000, help="Records to print.")
    ] = 3,
    first: Annotated[
        int,
        typer.Option("--from", metavar="N", min=1, max=1 << 40, help="Number of the first record to print."),
    ] = 1,
) -> None:
    """Print a few examples exactly as the model sees them, and count the whole data.

    It marks the trained tokens, and reports what is split, skipped or ignored. With several models, it prints
    the tokens of the data and the time and memory of the job for each instead. No weights are downloaded.
    """
    from gossamer.node.runs.spec_files import read_in_home
    from gossamer.training.tokens.run_rules import may_shard

    model = models[0] if models else None
    if model is not None and run is not None:
        raise typer.BadParameter("pass either --model or --run; for the run's model directory, use --base")
    if base is not None and run is None:
        raise typer.BadParameter("--base needs --run; to show the data for a model directory, use --model")
    common.show_log(brief=True)
    home, data = common.home, single_data(paths)
    is_stored = run and not run.is_file() and names_a_run(home, str(run))
    stored = find_run(home, str(run), earlier_plan="run") if is_stored else None
    resumed = None  # The run whose remembered data is shown.
    if stored and not data:
        resumed = stored.id
    elif not (run or model or data):
        resumed = home.remembered_run()
    flags = {"columns": str(columns) if columns else None, "device": device}
    config = load_run_config(home, resumed, os.environ, flags).config
    given, data = data, data or config.data_path
    if models and len(models) > 1:
        _compare(common, models, _required(data), config)
        return
    better: tuple[OtherModel, ...] = ()
    with common.activity("inspecting the model and the data"):
        pretrained: Pretrained | None
        if model is not None:
            spec, pretrained, better = _new_run(model, _required(data), config)
        elif stored is not None:
            spec, pretrained = stored.spec, _model_of(common, stored.spec, None)
        elif run is not None:
            spec = read_in_home(home, run).spec
            pretrained = _model_of(common, spec, base or config.base_path)
        else:
            spec, pretrained = _last_run(common)
        location = _shared_location(common, spec) if given is None else None
        if location is None:
            own = None if isinstance(spec.data, StdlibDataSpec) else _required(data, spec)
            location = replace(
                locate_data(own, config, may_shard=may_shard(spec)), exclude=common.home.data_folder
            )
    if location.mixed:
        common.hint("note     this is the first source of a mixture; name another with --data and --model")
    _show(common, spec, pretrained, location, first=first, count=count)
    if better:
        from gossamer.cli.views.plan import better_model_rows

        for label, text in better_model_rows(better, str(model), data):
            common.hint(f"{label:<10} {text}")


def _compare(common: CommandContext, models: list[str], data: Path, config: NodeConfig) -> None:
    with common.activity("inspecting the models and the data"):
        from gossamer.cli.views.data import comparison_lines
        from gossamer.node.planning.teaching.comparison import compare_models

        candidates = compare_models(models, data, common.home, config, common.doing)
    common.print({"models": candidates}, escape("\n".join(comparison_lines(candidates))))


def _new_run(
    model: str, data: Path, config: NodeConfig
) -> tuple[RunSpec, Pretrained, tuple[OtherModel, ...]]:
    """Return the spec that ``run --model`` would plan, apart from its length, the model, and better ones."""
    from gossamer.node.planning.fine_tune import draft_fine_tune, inspect_requested_model
    from gossamer.node.planning.private_run import draft_private_run, not_records

    location = locate_data(data, config, may_shard=not config.epsilon)
    summary = inspect_location(location, data)
    request = RunRequest(name="new", model=model, lora=True, epsilon=config.epsilon)
    if not config.epsilon:
        tune = draft_fine_tune(request, inspect_requested_model(request, config), summary, config)
    elif summary.source == "jsonl":
        tune = draft_private_run(request, inspect_requested_model(request, config), location, config)
    else:
        raise not_records()
    return tune.spec, tune.model.pretrained, tune.better_models(summary)


def _show(
    common: CommandContext,
    spec: RunSpec,
    pretrained: Pretrained | None,
    location: DataLocation,
    *,
    first: int,
    count: int,
) -> None:
    from gossamer.cli.views.data import LEGEND, count_lines, example_lines
    from gossamer.training.inner.language_task import source_of
    from gossamer.training.tokens import preview
    from gossamer.training.tokens.run_rules import with_run_rules
    from gossamer.training.tokens.tokenization import ModelEncoder

    if isinstance(spec.model, CustomSpec):
        from gossamer.training.spec.run_spec import needs_program

        raise needs_program(
            spec,
            "has no data that Gossamer reads",
            fix="to see data as a language model would, name one: gossamer data show --model NAME --data PATH",
        )
    if isinstance(spec.model, MlpSpec):
        raise GossamerError(
            f"the run {spec.name} has no text to show",
            why="it trains a classifier on arrays",
            fix="see how the arrays are read: gossamer train new run.toml --data FILE.npz",
        )
    source, context, out = source_of(spec.data), spec.model.context, common.out()
    location = with_run_rules(location, spec)
    with contextlib.ExitStack() as stack:
        encoder = (
            None
            if pretrained is None
            else ModelEncoder(pretrained, plain_completions=location.plain_completions)
        )
        if encoder is not None:
            stack.callback(encoder.close)
        examples = preview.examples(
            source,
            location,
            encoder,
            context=context,
            first=first,
            count=count,
            is_private=bool(spec.privacy),
        )
        if not common.json and count:  # Counting takes minutes for large data, so print these first.
            out.print(
                f"{LEGEND}\n" if examples else f"There is no record {first:,}.\n",
                markup=False,
                soft_wrap=True,
            )
            for line in (line for example in examples for line in example_lines(example)):
                out.print(line, soft_wrap=True)
        if encoder is None:
            counts = preview.count_bytes(source, location)
        elif spec.privacy:
            counts = preview.count_private_tokens(spec, location, encoder, context=context)
        else:
            counts = preview.count_tokens(source, location, encoder, context=context)
    if common.json:
        common.print({"context": context, "examples": examples, "counts": counts}, "")
    else:
        out.print("\n".join(count_lines(counts, context)), markup=False, soft_wrap=True)


def _shared_location(common: CommandContext, spec: RunSpec) -> DataLocation | None:
    """Return the shared data of ``spec``, from any run of this home that has it, or else from the hub."""
    from gossamer.node.planning.shared_data import stored_location
    from gossamer.node.runs.past_runs import past_runs
    from gossamer.training.spec.run_spec import run_id

    if (shared := spec.shared_data) is None:
        return None
    # A spec file does not give the run id yet, because the model's hashes are filled in at the start.
    runs = [
        run.id
        for run in past_runs(common.home)
        if (has := run.spec.shared_data) and has.listing == shared.listing
    ]
    found = (stored_location(spec, common.home.run_folder(run)) for run in [*runs, run_id(spec)])
    return next(filter(None, found), None)


def _required(data: Path | None, spec: RunSpec | None = None) -> Path:
    if data is None:
        raise GossamerError(
            "there is no data to show",
            why="no node in this home has downloaded the files that the run shares"
            if spec and spec.shared_data
            else "neither --data nor the data_path setting names any",
            fix="add the file or folder to this command: --data PATH",
        )
    return data


def _model_of(common: CommandContext, spec: RunSpec, base: Path | None) -> Pretrained | None:
    """Return the tokenizer and template of the model of ``spec``, or None for a built-in model."""
    import trio

    from gossamer.node.base.inspection import inspect_model
    from gossamer.node.downloads import hub
    from gossamer.node.model.last_result import stored_pretrained
    from gossamer.node.runs.past_runs import past_run
    from gossamer.training.models.pretrained import Pretrained
    from gossamer.training.spec.run_spec import run_id

    if not isinstance(spec.model, HuggingFaceSpec):
        return None
    if past := past_run(common.home, run_id(spec)):
        return trio.run(stored_pretrained, common.home, past)
    if (source := base or spec.model.name or None) is None:
        raise GossamerError(
            f"the model of the run {spec.name} is not known",
            why="its spec does not name a model on the Hugging Face Hub",
            fix="add the model's directory to this command: --base DIRECTORY",
        )
    info = trio.run(
        partial(inspect_model, from_scratch=spec.is_from_scratch, size=spec.model.size or None),
        source,
        spec.model.revision or None,
    )
    if (
        info.has_attachments and not spec.model.attachments
    ):  # Such a run lacks the model's template for tools.
        folder = source if isinstance(source, Path) else hub.downloaded(source, info.revision)
        return (Pretrained.read(folder) if folder else info.published).for_run(spec.model)
    return info.published.for_run(spec.model)


def _last_run(common: CommandContext) -> tuple[RunSpec, Pretrained | None]:
    from gossamer.node.runs.past_runs import past_run

    past = None
    with contextlib.suppress(GossamerError):  # Its advice is to start a run, which is not needed here.
        past = past_run(common.home, common.home.last_run())
    if past is None:
        raise GossamerError(
            "there is no model to show the data for",
            why="no run has been started in this home",
            fix=["add a model or a run spec to this command: --model NAME", "or --run FILE"],
        )
    return past.spec, _model_of(common, past.spec, None)
