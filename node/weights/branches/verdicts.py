"""Chooses which of two branches to keep by their held-out losses, as pure functions."""

from __future__ import annotations

from typing import NamedTuple

from gossamer.gossip.merge.messages import Kept
from gossamer.node.weights.merging.backstop import is_clearly_worse

RUINED_FACTOR = 2.0
"""Long training on other data may raise a member's loss above that of the initial model, but not by this factor."""


class BranchLosses(NamedTuple):
    own: float
    other: float
    mean: float
    initial: float | None
    """The loss before any training, if it was measured."""


def choose(losses: BranchLosses, *, other_is_longer: bool, same_data: bool) -> Kept:
    """A member measures on its own data, which favors its own branch unless both were trained on the ``same_data``."""
    longer: Kept = "other" if other_is_longer else "own"
    better: Kept = "other" if losses.other < losses.own else "own"
    if _is_harmful(losses, other_is_longer=other_is_longer):
        return "own"
    if is_clearly_worse(losses.mean, max(losses.own, losses.other)):
        return better if same_data else longer
    # A shorter branch may be the better one just because the run overfits, which is no reason to drop training.
    if same_data and better == longer and is_clearly_worse(losses.mean, min(losses.own, losses.other)):
        return better
    return "both"


def _is_harmful(losses: BranchLosses, *, other_is_longer: bool) -> bool:
    """Return whether the other branch, alone or averaged, is worse than no training at all."""
    if losses.initial is None:
        return False
    limit = max(losses.own, losses.initial) * (RUINED_FACTOR if other_is_longer else 1.0)
    return is_clearly_worse(min(losses.mean, losses.other), limit)


def choose_among_strangers(losses: BranchLosses, *, may_replace: bool, is_dominant: bool) -> Kept:
    """Keep a rival only if it does no harm at all, because a forger could repeat any harm that is tolerated.

    With ``may_replace``, a better rival is taken whole if the mean is worse than both, or if it dwarfs the own one.
    """
    mean_helps = losses.mean <= losses.own
    if may_replace and losses.other < min(losses.own, losses.mean) and (is_dominant or not mean_helps):
        return "other"
    return "both" if mean_helps else "own"
