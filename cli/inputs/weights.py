"""The values of ``--which``."""

import contextlib
from collections.abc import Iterator
from typing import Literal

from gossamer.common.errors import GossamerError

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


@contextlib.contextmanager
def explaining_old_node(which: str | None) -> Iterator[None]:
    """Explain why a running node rejects a request for the base model."""
    from gossamer.node.daemon.control.socket import ControlError

    try:
        yield
    except ControlError as error:
        if which != "base" or error.code != "BadRequest":
            raise
        raise GossamerError(
            "the running node does not support --which base",
            why="it was started with an older version of gossamer",
            fix="stop it, then repeat this command: gossamer stop",
        ) from error
