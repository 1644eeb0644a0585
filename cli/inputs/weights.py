"""The values of ``--which``."""

from typing import Literal

WeightsChoice = Literal["merged", "live", "best", "anchor"]
ModelChoice = Literal["merged", "live", "best", "base", "anchor"]

WEIGHTS_HELP = (
    "Weights to use: 'merged' (or 'anchor') for the last merge, 'best' for the merge with the lowest held-out loss,"
    " 'live' for this node's current weights."
)
MODEL_HELP = f"{WEIGHTS_HELP.removesuffix('.')}, 'base' for the model before the run."
WEIGHTS_NAMES = {
    "anchor": "merged weights",
    "best": "best merge",
    "live": "live weights",
    "base": "base model",
}


def weights_kind(choice: WeightsChoice) -> Literal["anchor", "live", "best"]:
    """Return the name that the control socket uses."""
    return "anchor" if choice == "merged" else choice


def model_kind(choice: ModelChoice) -> Literal["anchor", "live", "best", "base"]:
    return choice if choice == "base" else weights_kind(choice)
