"""The command-line options that set the length of a run."""

import math
from dataclasses import dataclass
from typing import Annotated

import typer

from gossamer.cli.inputs.durations import parse_time_s
from gossamer.node.planning.request import STEPS_MAX, LengthRequest
from gossamer.training.spec.sections import SLOWDOWN_MAX

MEMBERS_MAX = 10_000
PANEL = "Length"


def parse_epochs(text: str) -> float:
    """Convert a number of epochs such as ``2``, ``0.5`` or ``50%``. Raises BadParameter."""
    plain = text.strip()
    try:
        epochs = float(plain.removesuffix("%")) / (100 if plain.endswith("%") else 1)
    except ValueError:
        epochs = math.nan
    if not 0 < epochs < math.inf:
        raise typer.BadParameter(f"{text!r} is not a number of epochs above zero, such as 2, 0.5 or 50%")
    return epochs


EpochsOption = Annotated[
    float | None,
    typer.Option(
        "--epochs",
        metavar="NUMBER",
        parser=parse_epochs,
        help="Passes over the data, by all members together, such as 2 or 0.5.",
        rich_help_panel=PANEL,
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class LengthOptions(LengthRequest):
    steps: Annotated[
        int | None,
        typer.Option(
            "--steps", min=1, help="Steps that half of the members must take.", rich_help_panel=PANEL
        ),
    ] = None
    epochs: EpochsOption = None
    time_s: Annotated[
        float | None,
        typer.Option(
            "--for",
            metavar="TIME",
            parser=parse_time_s,
            help="As many steps as this machine takes in this time, such as 90m, 1h30m or 2d.",
            rich_help_panel=PANEL,
        ),
    ] = None
    members: Annotated[
        int,
        typer.Option(
            "--members",
            min=1,
            max=MEMBERS_MAX,
            help="Number of members that will hold this same data and divide each epoch between them."
            " A run that merges holds at most 32.",
            rich_help_panel=PANEL,
        ),
    ] = 1
    patience: Annotated[
        int | None,
        typer.Option(
            "--patience",
            metavar="STEPS",
            min=1,
            max=STEPS_MAX,
            help="Stop early once the held-out loss has risen and has not improved for this many steps.",
            rich_help_panel=PANEL,
        ),
    ] = None
    slowdown_max: Annotated[
        int | None,
        typer.Option(
            "--slowdown-max",
            metavar="FACTOR",
            min=1,
            max=SLOWDOWN_MAX,
            help="Let the run take up to this many times as long, so that a slow member reads all of its own data."
            " The default is 10, or 4 in a public run. With 1, the run waits for no one.",
            rich_help_panel=PANEL,
        ),
    ] = None

    def __post_init__(self) -> None:
        values = {"--steps": self.steps, "--epochs": self.epochs, "--for": self.time_s}
        given = [name for name, value in values.items() if value is not None]
        if len(given) > 1:
            raise typer.BadParameter(f"{' and '.join(given)} each set the length of the run; give only one")
