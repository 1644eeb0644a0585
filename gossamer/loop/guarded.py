"""Keeps the node from reading weights that would harm the run, and decides whether the program can go on."""

import time
from collections import deque
from collections.abc import Callable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from gossamer.common.errors import GossamerError
from gossamer.loop.copies import WeightCopies
from gossamer.loop.guard import Finding, WeightsGuard
from gossamer.loop.ranks import Order, local_part
from gossamer.loop.steps import parameters_of
from gossamer.loop.weights import EVERYTHING, ModelWeights

NAMES_SHOWN = 4
RESTORES_MAX, RESTORES_S = 3, 600.0
"""The weights are restored at most this often within this time."""


class Spoiled(GossamerError):
    """The program's weights must not be merged."""

    def __init__(self, finding: Finding) -> None:
        what, why, fix = _EXPLANATIONS[finding.cause]
        names = ", ".join(finding.tensors[:NAMES_SHOWN])
        more = " and others" if len(finding.tensors) > NAMES_SHOWN else ""
        super().__init__(f"{what}, including {names}{more}" if names else what, why=why, fix=fix)
        self.finding = finding


_EXPLANATIONS = {
    "overwritten": (
        "the weights were overwritten outside of an optimizer step",
        "that is not progress, and merging it would undo what the run has learned",
        "load checkpoints before the model joins the swarm, or after it has left",
    ),
    "undone": (
        "the optimizer has undone a merge",
        "it, or the loop, restores the weights from a copy that is not in optimizer.state",
        "keep master weights in optimizer.state, or use fp32 parameters with torch.autocast",
    ),
    "not finite": (
        "the weights are not finite",
        "training has diverged, or a batch has given a gradient that is not a number",
        "lower the learning rate or skip such batches, and start again: the run continues from its last merge",
    ),
}


class GuardedWeights:
    """Implements ``LiveWeights``. ``is_harmless(steps)`` says whether an overwrite after that many steps may stand."""

    def __init__(
        self, weights: ModelWeights, optimizers: Sequence[Optimizer], is_harmless: Callable[[int], bool]
    ) -> None:
        self._weights = weights
        self._is_harmless = is_harmless
        self.copies = WeightCopies(optimizers)
        self.guard = WeightsGuard(weights)
        self._restored_s: deque[float] = deque(maxlen=RESTORES_MAX)

    @property
    def device(self) -> str:
        return self._weights.device

    @property
    def fingerprint(self) -> bytes:
        return self.guard.batches.latest

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Call this before its first step. Raises ModelError."""
        self._weights.add_optimized(parameters_of([optimizer]))
        self.copies.add(optimizer)
        self.guard.extend()

    def execute(self, order: Order, flat: Tensor, span: slice = EVERYTHING) -> None:
        if order == Order.WRITE:
            self.guard.inspect()  # Whatever is wrong with the weights is about to be replaced.
        else:
            self.check()
        if order == Order.READ:
            self._weights.execute(order, flat, span)
            return
        with self.guard.writing(replaces=order == Order.WRITE), self.copies.following():
            self._weights.execute(order, flat, span)

    def obey(self, order: Order, data: bytes) -> None:
        if order == Order.READ:
            self._weights.obey(order, data)
            return
        with self.copies.following():
            self._weights.obey(order, data)

    def check(self, *, thoroughly: bool = False) -> None:
        for finding in self.guard.inspect():
            if finding.cause != "overwritten" or not self._is_harmless(finding.after_steps):
                raise Spoiled(finding)
        checked = self._weights.merged if thoroughly else ()
        if names := [each.name for each in checked if not local_part(each.tensor).isfinite().all()]:
            raise Spoiled(Finding("not finite", 0, names))

    def may_restore(self, finding: Finding, *, is_leaving: bool) -> bool:
        """Return whether the program can go on from the swarm's weights, and count that if so."""
        now_s = time.perf_counter()
        is_repeated = len(self._restored_s) == RESTORES_MAX and now_s - self._restored_s[0] < RESTORES_S
        if finding.cause == "undone":
            is_possible = False
        elif finding.cause == "not finite":
            is_possible = self.copies.is_state_finite()
        else:  # The optimizer's copies would have to move by a distance that is no longer known.
            is_possible = not finding.after_steps or not self.copies.find()
        if not is_leaving and (is_repeated or not is_possible):
            return False
        self._restored_s.append(now_s)
        self.guard.reset()
        return True
