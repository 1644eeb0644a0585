"""The values of ``--which``."""

from typing import Annotated, Literal

import typer

from gossamer.cli.common import CommandContext

WeightsChoice = Literal["merged", "live", "best", "anchor"]
ModelChoice = Literal["merged", "live", "best", "base", "anchor"]

WEIGHTS_HELP = (
    "Weights to use: 'merged' (or 'anchor') for the last merge, 'best' for the merge with the lowest held-out loss,"
    " 'live' for this node's current weights."
)
MODEL_HELP = f"{WEIGHTS_HELP.removesuffix('.')}, 'base' for the model before the first run."
DEFAULT_HELP = "Defaults to the last merge, unless the best is clearly better."
WhichModel = Annotated[ModelChoice | None, typer.Option("--which", help=f"{MODEL_HELP} {DEFAULT_HELP}")]
WEIGHTS_NAMES = {
    "anchor": "merged weights",
    "best": "best merge",
    "live": "live weights",
    "base": "base model",
}


def print_choice(common: CommandContext, asked: str | None, used: str | None) -> None:
    """Say so if the default is not the last merge."""
    if asked is None and used == "best":
        common.hint(
            "using the best merge, because the held-out loss has risen since; --which merged selects the last"
        )
    elif asked is None and used == "live":
        common.hint(
            "using this node's own weights, because it has no merge that `gossamer export` could write"
        )


def weights_kind(choice: WeightsChoice) -> Literal["anchor", "live", "best"]:
    """Return the name that the control socket uses."""
    return "anchor" if choice == "merged" else choice


def model_kind(choice: ModelChoice) -> Literal["anchor", "live", "best", "base"]:
    return choice if choice == "base" else weights_kind(choice)
