"""``gossamer eval``, which measures the held-out loss on a running node or from disk."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.commands.log import WORK_TIMEOUT_S
from gossamer.cli.common import CommandContext
from gossamer.cli.custom_runs import refuse_custom_run
from gossamer.cli.inputs.run_ids import StoredRun, check_is_current, find_run
from gossamer.cli.inputs.weights import (
    MODEL_HELP,
    WEIGHTS_NAMES,
    ModelChoice,
    model_kind,
)

if TYPE_CHECKING:
    from gossamer.node.daemon.control.socket import Evaluate
    from gossamer.node.runs.past_runs import PastRun


def evaluate(
    common: CommandContext,
    which: Annotated[ModelChoice, typer.Option("--which", help=MODEL_HELP)] = "live",
    bytes_max: Annotated[
        int | None, typer.Option("--bytes", min=1, help="Maximum bytes of held-out data to evaluate on.")
    ] = None,
    run: StoredRun = None,
) -> None:
    """Measure the model's loss on held-out data.

    The loss is the cross-entropy (natural logarithm) per byte, token or example. If no node is in the run, the model is
    loaded from disk.
    """
    from gossamer.node.daemon.control.socket import Evaluate

    request = Evaluate(which=model_kind(which), bytes_max=bytes_max)
    with common.activity("measuring the held-out loss"):
        answer = _measure(common, request, run)
    text = (
        f"loss  {answer['loss']:.4f} per {answer['unit']}, {WEIGHTS_NAMES[request.which]},"
        f" {answer['held_out_bytes']:,} held-out bytes"
    )
    common.print(answer, text)


def _measure(common: CommandContext, request: Evaluate, name: str | None) -> dict[str, Any]:
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.runs.past_runs import has_model, last_stored_run

    home = common.home
    try:
        check_is_current(home, name)
        refuse_custom_run(home, "cannot be evaluated by the node")
        return common.request("evaluate", request, timeout_s=WORK_TIMEOUT_S)
    except NoDaemon as error:
        run = last_stored_run(home) if name is None else find_run(home, name)
        if run is not None and run.spec.probes_weights:
            error.why = "in one-byte mode without adapters, only a running node has the weights"
        if run is None or not has_model(home, run) or run.spec.probes_weights or run.spec.is_custom:
            raise
        if run.id == home.remembered_run() and home.lock_holder() is not None:
            raise
    return _measure_stored(common, request, run)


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
