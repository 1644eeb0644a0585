"""Chooses which of two branches to keep by their held-out losses. No I/O."""

import math
from typing import NamedTuple

from gossamer.gossip.merge.messages import Kept
from gossamer.gossip.merge.rules.combination import BranchVerdict
from gossamer.node.weights.merging.backstop import is_clearly_worse

RUINED_FACTOR = 2.0
"""Long training on other data may raise a member's loss above that of the initial model, but not by this factor."""
HARM_SHARE_MAX = 0.001
"""A stranger's branch may raise the loss by this share, which is about 0.003 nats for a language model."""
PROGRESS_SHARE = 0.25
"""While the loss falls steadily, the mean with a shorter honest branch undoes up to a sixth of the progress."""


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


class VerdictsAmongStrangers:
    """Keeps a rival whose harm fits into a small allowance.

    A forger could repeat any harm that is tolerated, so each mean uses up the allowance, and only progress restores it.
    """

    def __init__(self) -> None:
        self._allowance = 0.0
        self._lowest_loss = math.inf
        """Only a loss below this one counts as progress, so that neither noise nor recovering from harm does."""

    def choose(self, losses: BranchLosses, *, may_replace: bool) -> BranchVerdict:
        """``may_replace`` marks a longer rival whose tokens cannot be checked, and which therefore gets no allowance.

        If it is better, it is taken whole when the mean is worse than both, or when it dwarfs the own branch.
        """
        self._note_progress(losses.own)
        harm = losses.mean - losses.own
        if may_replace and losses.other < min(losses.own, losses.mean):
            return "other" if harm > 0 else "other-if-dominant"
        if harm <= (0.0 if may_replace else self._allowance):
            self._allowance -= max(0.0, harm)
            return "both"
        return "own"

    def _note_progress(self, loss: float) -> None:
        if loss < self._lowest_loss:
            earned = PROGRESS_SHARE * (self._lowest_loss - loss)
            self._allowance = min(self._allowance + earned, HARM_SHARE_MAX * abs(loss))
            self._lowest_loss = loss
