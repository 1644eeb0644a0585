"""``gossamer eval``, which scores models on any text, or measures a run's held-out loss."""

import os
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.commands.log import WORK_TIMEOUT_S
from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.inputs.data_options import ColumnsOption, PairColumnsOption
from gossamer.cli.inputs.model_source import of_run
from gossamer.cli.inputs.run_ids import StoredRun, find_run
from gossamer.cli.inputs.weights import WEIGHTS_NAMES, ModelChoice, WhichModel, model_kind, print_choice
from gossamer.node.description.texts import unmerged_text
from gossamer.node.home.config_file import load_config

if TYPE_CHECKING:
    from gossamer.node.daemon.control.socket import Evaluate
    from gossamer.node.model.scoring import ScoreJob
    from gossamer.node.result.score_table import ScoreRow
    from gossamer.node.runs.past_runs import PastRun


@dataclass(frozen=True, kw_only=True)
class ScoreOptions:
    models: Annotated[
        list[str] | None,
        typer.Option(
            "--model",
            metavar="NAME|DIR",
            help="Model on the Hub, or an export or other folder, to score instead of this home's run. Repeat it to"
            " compare models with the first.",
        ),
    ] = None
    data: Annotated[
        list[Path] | None,
        path_option("--data", "PATH", help="File, folder or Hub data set to measure bits per byte on."),
    ] = None
    pairs: Annotated[
        Path | None,
        path_option("--pairs", "FILE", help="Table of right and wrong sentences to measure the accuracy on."),
    ] = None
    pair_columns: PairColumnsOption = None
    columns: ColumnsOption = None
    context: Annotated[
        int | None,
        typer.Option(
            "--context",
            metavar="TOKENS",
            min=8,
            max=1 << 20,
            help="The most tokens that a model sees at once. Defaults to the context of the run, also if an export"
            " is among the models, and otherwise to each model's own, up to 8192.",
        ),
    ] = None
    base: Annotated[
        Path | None,
        path_option("--base", "DIR", help="Base model of the adapters in --model, if it has moved."),
    ] = None
    device: Annotated[
        str | None,
        typer.Option("--device", metavar="DEVICE", help="Device to load models on, such as cpu or cuda:1."),
    ] = None


def evaluate(
    common: CommandContext,
    *,
    options: ScoreOptions,
    which: WhichModel = None,
    bytes_max: Annotated[
        int | None,
        typer.Option(
            "--bytes", min=1, help="Maximum bytes of data to evaluate on. For --data, the default is 1 MiB."
        ),
    ] = None,
    run: StoredRun = None,
) -> None:
    """Score models on your text and on sentence pairs, or measure the run's loss on its held-out data.

    With --data or --pairs, it compares the models of --model, or else this home's run and its base, in bits per byte
    and in accuracy. Without them, it prints the cross-entropy (natural logarithm) per byte, token or example. If no
    node is in the run, the model is loaded from disk.
    """
    _check_options(options, which, run)
    if options.data or options.pairs:
        _score(common, options, which, bytes_max, run)
        return
    from gossamer.node.daemon.control.socket import Evaluate

    request = Evaluate(which=which and model_kind(which), bytes_max=bytes_max)
    with common.activity("measuring the held-out loss"):
        ask = partial(common.request, "evaluate", request, timeout_s=WORK_TIMEOUT_S)
        answer = of_run(common, run, ask, partial(_measure_stored, common, request))
    bits = f"{value:.4f} bits per byte, " if (value := answer.get("bits_per_byte")) else ""
    text = (
        f"loss  {answer['loss']:.4f} per {answer['unit']}, {bits}"
        f"{WEIGHTS_NAMES[answer['which']]}, {answer['held_out_bytes']:,} held-out bytes"
    )
    print_choice(common, which, answer["which"])
    common.print(answer, text)
    if behind := answer.get("behind"):
        common.warn(f"warning  {unmerged_text(behind)}\nnewer    this node's own weights: add --which live")


def _check_options(options: ScoreOptions, which: str | None, run: str | None) -> None:
    if not (options.data or options.pairs) and options != ScoreOptions():
        raise typer.BadParameter("name what to score the model on: add --data PATH or --pairs FILE")
    if options.pair_columns and not options.pairs:
        raise typer.BadParameter("--pair-columns describes a table of sentence pairs: add --pairs FILE")
    if options.data and len(options.data) > 1:
        raise typer.BadParameter("--data is given more than once: run eval for each, or name their folder")
    if not options.models:
        if options.base is not None:
            raise typer.BadParameter("--base needs --model, a folder with adapters")
    elif not all(map(str.strip, options.models)):
        raise typer.BadParameter("--model is empty; is a shell variable unset?")
    elif which or run:
        raise typer.BadParameter("--run and --which select this home's weights: leave them out, or --model")


def _score(
    common: CommandContext,
    options: ScoreOptions,
    which: ModelChoice | None,
    bytes_max: int | None,
    run: str | None,
) -> None:
    flags = {"device": options.device, "columns": str(options.columns) if options.columns else None}
    config = load_config(common.home.config_file, os.environ, flags).config
    common.show_log(brief=True)
    with common.activity("reading the data"):
        from gossamer.cli.commands import scoring
        from gossamer.node.model.scoring import ScoreJob

        data = options.data[0] if options.data else None
        pairs = scoring.read_shown_pairs(common, options.pairs, options.pair_columns) if options.pairs else []
        sample = scoring.read_sample(common, data, pairs, bytes_max, config)
    job = ScoreJob(sample, config, options.context, scoring.ShownProgress())
    rows: list[ScoreRow] = []
    further = []
    try:
        with common.activity("scoring"):
            if options.models:
                arguments = scoring.score_named(common, options.models, options.base, job, rows)
                further = scoring.lm_eval_lines(arguments)
            else:
                rows, further = _score_run(common, job, which, run, flags)
    finally:  # The models that are done may have taken hours.
        scoring.print_scores(common, rows, further)


def _score_run(
    common: CommandContext,
    job: ScoreJob,
    which: ModelChoice | None,
    name: str | None,
    flags: dict[str, str | None],
) -> tuple[list[ScoreRow], list[str]]:
    """Return the rows of the run's base and of its model, and the lines that follow them."""
    from gossamer.cli.commands import scoring
    from gossamer.node.runs.past_runs import last_stored_run
    from gossamer.node.runs.run_options import load_run_config
    from gossamer.training.spec.models import HuggingFaceSpec

    home, kind = common.home, which and model_kind(which)

    def from_disk(run: PastRun) -> list[ScoreRow]:
        from gossamer.node.trainer.stored_evaluation import load_rounded

        config = load_run_config(home, run.id, os.environ, flags).config
        # --columns describes the scored data, and not the run's.
        of_run_data = load_run_config(home, run.id, os.environ, flags | {"columns": None}).config
        load = partial(load_rounded, home, run, of_run_data)
        return scoring.score_stored(common, run, kind, replace(job, config=config), load)

    on_node = partial(scoring.score_on_node, common, kind, job)
    rows = of_run(common, name, on_node, from_disk, "or name the models to score: --model NAME")
    run = last_stored_run(home) if name is None else find_run(home, name)
    has_export = run is not None and isinstance(run.spec.model, HuggingFaceSpec)
    return rows, scoring.lm_eval_lines_of_run(name) if has_export else []


def _measure_stored(common: CommandContext, request: Evaluate, run: PastRun) -> dict[str, Any]:
    import trio

    from gossamer.node.result.report import MAYBE_TRAINED
    from gossamer.node.runs.run_options import load_run_config
    from gossamer.node.trainer.stored_evaluation import evaluate_stored
    from gossamer.training.data.documents import DataError

    home = common.home
    common.show_log(brief=True)
    if run.spec.is_closed:
        common.hint(f"note  {MAYBE_TRAINED}")
    config = load_run_config(home, run.id, os.environ).config
    try:
        return trio.run(evaluate_stored, home, run, config, request.which, request.bytes_max)
    except DataError as error:
        error.fixes.append(f"to tell eval where the data is, set data_path in {home.config_file}")
        raise
