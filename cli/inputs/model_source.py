"""How ``chat``, ``sample`` and ``eval`` find their model."""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.custom_runs import refuse_custom_run
from gossamer.cli.inputs.run_ids import StoredRun, check_is_current, find_run
from gossamer.cli.inputs.weights import WhichModel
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
    which: WhichModel = None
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


def of_run[T](
    common: CommandContext,
    name: str | None,
    on_node: Callable[[], T],
    from_disk: Callable[[PastRun], T],
    *fixes: str,
) -> T:
    """Ask the node if it is in the run, and otherwise use the run's folder. ``fixes`` apply if neither has a model."""
    from gossamer.node.daemon.control.socket import NoDaemon
    from gossamer.node.runs.past_runs import has_model, last_stored_run

    home, named = common.home, None if name is None else find_run(common.home, name)
    refuse_custom_run(home, "has a model that the node cannot run", named.id if named else None)
    try:
        check_is_current(home, name)
        return on_node()
    except NoDaemon as error:
        run = named or last_stored_run(home)
        if run is not None and run.spec.probes_weights:
            error.why = "in one-byte mode without adapters, only a running node has the weights"
        if run is None or not has_model(home, run) or run.spec.probes_weights:
            error.fixes += fixes
            raise
        if run.id == home.remembered_run() and home.lock_holder() is not None:
            raise
    # A running node touches only its own run's folder.
    with home.lock() if home.lock_holder() is None else contextlib.nullcontext(), home.translate_errors():
        return from_disk(run)
