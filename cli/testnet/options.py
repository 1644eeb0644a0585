"""The options of ``gossamer testnet up`` that ``gossamer run`` does not share."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.common import path_option
from gossamer.cli.inputs.data_options import ColumnsOption
from gossamer.cli.views.advice import TESTNET_FOLDER

Folder = Annotated[
    Path, path_option("--dir", "FOLDER", help="Folder for the testnet's homes, logs and report.")
]

_NODES = typer.Option("-n", "--nodes", min=1, max=64, help="Number of nodes in the swarm.")
_RUN = typer.Option(
    "--run", metavar="SPEC.toml", help="Run spec to train. Without it or --model, a small GPT is trained."
)
_SEED = typer.Option("--seed", min=0, help="Override the seed in the run spec.")
_ALONE = typer.Option(
    "--alone", min=0, max=64, help="Number of extra nodes that each do the whole job alone, as a baseline."
)
_KILL_DEMO = typer.Option(
    "--kill-demo",
    help="Kill the last node at 40% of the run, or early in a program, and restart it 10 seconds later.",
)
_BASE = typer.Option(
    "--base",
    metavar="PATH",
    help="Model to start from if the run spec names none: a Hugging Face model directory or exported weights.",
)
_DEVICE = typer.Option(
    "--device",
    metavar="DEVICE",
    help="Device for all nodes: cpu, cuda:N or mps. By default they are spread over this machine's GPUs.",
)
_PUBLIC = typer.Option(
    "--public",
    help="Rehearse with the rules for strangers, and the first node as the steward. The testnet is not announced.",
)
_PRIVATE = typer.Option("--private", help="Not needed, because testnets and new runs are private.")
_KEEP = typer.Option("--keep", help="Keep the nodes running after the final report.")
_FRESH = typer.Option("--fresh", help="Delete an earlier testnet in the folder instead of resuming it.")
_DETACH = typer.Option("--detach", help="Run in the background. Implies --keep.")


@dataclass(frozen=True, kw_only=True)
class UpOptions:
    nodes: Annotated[int, _NODES] = 4
    run: Annotated[Path | None, _RUN] = None
    folder: Folder = TESTNET_FOLDER
    seed: Annotated[int | None, _SEED] = None
    alone: Annotated[int, _ALONE] = 0
    kill_demo: Annotated[bool, _KILL_DEMO] = False
    base: Annotated[Path | None, _BASE] = None
    device: Annotated[str | None, _DEVICE] = None
    columns: ColumnsOption = None
    public: Annotated[bool, _PUBLIC] = False
    private: Annotated[bool, _PRIVATE] = False
    keep: Annotated[bool, _KEEP] = False
    fresh: Annotated[bool, _FRESH] = False
    detach: Annotated[bool, _DETACH] = False

    def __post_init__(self) -> None:
        if self.private and self.public:
            raise typer.BadParameter(
                "a swarm cannot be both private and public: leave out --private or --public"
            )
