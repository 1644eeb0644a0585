"""``gossamer eval``, which scores models on any text, or measures a run's held-out loss."""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.commands.log import WORK_TIMEOUT_S
from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.custom_runs import refuse_custom_run
from gossamer.cli.inputs.data_options import ColumnsOption, PairColumnsOption
from gossamer.cli.inputs.run_ids import StoredRun, check_is_current, find_run
from gossamer.cli.inputs.weights import (
    DEFAULT_HELP,
    MODEL_HELP,
    WEIGHTS_NAMES,
    ModelChoice,
    model_kind,
    print_choice,
)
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
    which: Annotated[
        ModelChoice | None,
        typer.Option(
            "--which",
            help=f"{MODEL_HELP} {DEFAULT_HELP}",
        ),
    ] = None,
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
        answer = _of_run(common, run, ask, partial(_measure_stored, common, request))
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
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.runs.past_runs import last_stored_run
    from gossamer.node.runs.run_options import load_run_config
    from gossamer.training.spec.models import HuggingFaceSpec

    home, kind = common.home, which and model_kind(which)

    def from_disk(run: PastRun) -> list[ScoreRow]:
        config = load_run_config(home, run.id, os.environ, flags).config
        return scoring.score_stored(common, run, kind, replace(job, config=config))

    try:
        rows = _of_run(common, name, partial(scoring.score_on_node, common, kind, job), from_disk)
    except NoDaemon as error:
        error.fixes.append("or name the models to score: --model NAME")
        raise
    run = last_stored_run(home) if name is None else find_run(home, name)
    has_export = run is not None and isinstance(run.spec.model, HuggingFaceSpec)
    return rows, scoring.lm_eval_lines_of_run(name) if has_export else []


def _of_run[T](
    common: CommandContext, name: str | None, on_node: Callable[[], T], from_disk: Callable[[PastRun], T]
) -> T:
    """Ask the node if it is in the run, and otherwise use the run's folder."""
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.runs.past_runs import has_model, last_stored_run

    home = common.home
    try:
        check_is_current(home, name)
        refuse_custom_run(home, "cannot be evaluated by the node")
        return on_node()
    except NoDaemon as error:
        run = last_stored_run(home) if name is None else find_run(home, name)
        if run is not None and run.spec.probes_weights:
            error.why = "in one-byte mode without adapters, only a running node has the weights"
        if run is None or not has_model(home, run) or run.spec.probes_weights or run.spec.is_custom:
            raise
        if run.id == home.remembered_run() and home.lock_holder() is not None:
            raise
    return from_disk(run)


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
    # A running node touches only its own run's folder.
    with home.lock() if home.lock_holder() is None else contextlib.nullcontext(), home.translate_errors():
        try:
            return trio.run(evaluate_stored, home, run, config, request.which, request.bytes_max)
        except DataError as error:
            error.fixes.append(f"to tell eval where the data is, set data_path in {home.config_file}")
            raise
