"""The options with which ``chat`` and ``sample`` choose a model."""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.common import path_option
from gossamer.cli.inputs.run_ids import StoredRun
from gossamer.cli.inputs.weights import DEFAULT_HELP, MODEL_HELP, ModelChoice
from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import Home

if TYPE_CHECKING:
    from gossamer.node.runs.past_runs import PastRun


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelOptions:
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="FOLDER",
            help="Use an exported folder, or a model on the Hugging Face hub, instead of this home's run.",
        ),
    ] = None
    run: StoredRun = None
    base: Annotated[
        Path | None,
        path_option(
            "--base",
            "DIRECTORY",
            help="Base model for the adapters in --model. Defaults to the one that they name.",
        ),
    ] = None
    which: Annotated[
        ModelChoice | None,
        typer.Option(
            "--which",
            help=f"{MODEL_HELP} {DEFAULT_HELP}",
        ),
    ] = None
    device: Annotated[
        str | None,
        typer.Option(
            "--device",
            metavar="DEVICE",
            help="Device to load the model on: auto, cpu, cuda, cuda:N or mps. A running node uses its own.",
        ),
    ] = None

    def check(self, message: str) -> None:
        if self.model is None:
            if self.base is not None:
                raise typer.BadParameter("--base needs --model, a folder with adapters")
            # os.path.isfile is False for text that is not a valid path, where Path.is_file raises.
            names = ("config.json", "adapter_config.json")
            if message and any(os.path.isfile(os.path.join(message, name)) for name in names):
                raise typer.BadParameter(
                    f"{message} is a model's folder; pass it as --model {shell.quote(message)}"
                )
        elif not self.model.strip():
            raise typer.BadParameter("--model is empty; is a shell variable unset?")
        elif self.run is not None:
            raise typer.BadParameter("--run selects one of this home's runs, and cannot be used with --model")
        elif self.which is not None:
            raise typer.BadParameter(
                "--which selects weights of this home's run, and cannot be used with --model"
            )

    def settings(self, home: Home) -> NodeConfig:
        return load_config(home.config_file, os.environ, {"device": self.device}).config


@contextlib.contextmanager
def reading_stored(
    home: Home, run_id: bytes | None, missing: GossamerError | None, verb: str
) -> Iterator[PastRun]:
    """Yield a run that no node is in. If its weights are not on disk, raise ``missing``, or else a like error."""
    from gossamer.node.runs.past_runs import has_model, past_run
    from gossamer.training.spec.run_spec import needs_program

    run = past_run(home, run_id)
    if run is not None and run.spec.is_custom:
        raise needs_program(run.spec, f"has a model that Gossamer cannot {verb} with")
    if run is None or not has_model(home, run) or run.spec.probes_weights:
        if missing is None:
            assert run is not None
            missing = GossamerError(
                f"the run {run.spec.name} has no weights to {verb} with in this home",
                fix=f"start its node: gossamer run --run {run.id.hex()[:16]}",
            )
        missing.fixes.append(f"or {verb} with an export: gossamer {verb} --model FOLDER")
        raise missing
    # A running node touches only its own run's folder.
    with home.lock() if home.lock_holder() is None else contextlib.nullcontext(), home.translate_errors():
        yield run
