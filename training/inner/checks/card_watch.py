"""Keeps checking a card while it trains: now and then, a step's first micro-batch is repeated.

Two passes that differ prove little, because sound ones do too. More repeats then show how far apart this micro-batch's
passes usually are, and only a second pass beyond that confirms a fault.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
import torch
from msgspec.structs import replace
from torch import Tensor

from gossamer.training.devices.card_report import CardReport
from gossamer.training.devices.selection import DeviceError
from gossamer.training.inner.checks.sketch import Sketch, limits_for

TIME_SHARE = 0.01
JUDGED_PASSES, PASSES_MAX = 5, 50
"""If one pass in ten is wrong, the last number finds a second one in 99% of all cases."""
PLAIN_PASSES = (0, JUDGED_PASSES - 1)
"""These go without graphs, if a check has such passes at all. It takes two to confirm that a graph is always wrong."""
PLAIN_INTERVAL_S = 3600.0
SIZE_MIN = 0.5
"""A faulty card does not spare a layer's large gradients, so the small ones need not risk a false alarm."""

log = structlog.get_logger()


class WrongGradients(DeviceError):
    """A card's repeats of a micro-batch disagree. Its recent steps cannot be trusted."""


class WrongPath(WrongGradients):
    """The same, but a slower path remains to be tried."""


@dataclass(slots=True)
class Check:
    floor: float
    """Passes may always differ by this much."""
    has_plain_passes: bool
    passes: int = 0
    sketches: list[Sketch] = field(default_factory=list)
    """Those of the passes since the weights last changed."""
    wrong: int = 0
    earlier_wrong: int = 0
    seconds: float = 0.0

    @property
    def is_plain_next(self) -> bool:
        return self.has_plain_passes and len(self.sketches) in PLAIN_PASSES

    def note_new_weights(self) -> None:
        self.sketches, self.earlier_wrong = [], self.wrong


class CardWatch:
    """``cards`` wait for each other's checks, so they share the time for them."""

    def __init__(self, device: str, cards: int = 1, clock: Callable[[], float] = time.perf_counter) -> None:
        self.report = CardReport()
        self.clock = clock
        self._device = device
        self._share = TIME_SHARE / cards
        self._began_s = self._due_s = clock()
        self._plain_due_s = self._began_s + PLAIN_INTERVAL_S
        self._spent_s = 0.0
        self._unchecked = 0
        self._noise_L = torch.zeros((), dtype=torch.float64)
        """The most by which sound repeats have differed. One other rounding can change much, but seldom does."""

    def begin(self, passes: int, floor: Callable[[], float], *, records_anew: bool) -> Check | None:
        """Call this before each step, which has so many ``passes``. Return a check if one is due."""
        now_s, is_earned = self.clock(), self._unchecked * self._share >= 1
        is_plain_due = records_anew and now_s >= self._plain_due_s
        # A comparison with a plain pass must take its chance, and delays the next check instead.
        is_due = is_plain_due or (is_earned and now_s >= self._due_s)
        self._unchecked = passes if is_due else self._unchecked + passes
        return Check(floor(), is_plain_due) if is_due else None

    def add(self, check: Check, sketch: Sketch, began_s: float) -> bool:
        """Judge a pass whose cost ``began_s``, and return whether the check is over. Raises WrongGradients."""
        check.passes += 1
        check.sketches.append(sketch)
        # An overflow never reaches the weights, and in fp16 it may befall only one of two sound passes.
        is_over = not sketch.sums_PW.isfinite().all() or self._is_decided(check) or check.passes >= PASSES_MAX
        check.seconds += self.clock() - began_s
        if is_over:
            self._finish(check)
        return is_over

    def _is_decided(self, check: Check) -> bool:
        first, *others = check.sketches
        if check.passes == 2:
            distances_L = first.distances(others[0], SIZE_MIN)
            if is_sound := bool((distances_L <= limits_for(check.floor, self._noise_L)).all()):
                self._noise_L = self._noise_L.maximum(distances_L)
            return is_sound
        if len(check.sketches) < JUDGED_PASSES:
            return False
        distances_NL = _distances_from_usual(check.sketches)
        noise_L = self._noise_L.maximum(distances_NL.median(0).values)
        is_wrong_N = (distances_NL > limits_for(check.floor, noise_L)).any(1)
        check.wrong = check.earlier_wrong + int(is_wrong_N.sum())
        if check.wrong > 1:
            raise WrongGradients(
                f"{self._device} computes wrong gradients",
                why=f"{check.wrong} of {check.passes} passes over the same micro-batch differ from the others, by up"
                f" to {float(distances_NL.max()):.0%}",
                fix=[
                    "undo any overclocking or undervolting, check the card's cooling, and update its driver",
                    "then test it: gossamer doctor --gpu",
                ],
            )
        if not check.wrong:
            self._noise_L = noise_L
        return not check.wrong

    def _finish(self, check: Check) -> None:
        now_s, report = self.clock(), self.report
        self._spent_s += check.seconds
        self._due_s = max(self._due_s, now_s) + check.seconds / self._share
        if check.has_plain_passes:
            self._plain_due_s = max(now_s + PLAIN_INTERVAL_S, self._due_s)
        self.report = replace(
            report,
            checks=report.checks + 1,
            against_plain=report.against_plain + check.has_plain_passes,
            unconfirmed=report.unconfirmed + check.wrong,
            noise=float(self._noise_L.max()),
            time_share=self._spent_s / max(now_s - self._began_s, math.ulp(0)),
        )
        if check.wrong:
            log.info(f"one of {check.passes} passes over a micro-batch differed, and was left out")


def _distances_from_usual(sketches: list[Sketch]) -> Tensor:
    """Return the distances (passes, layers) of all others from the most central one of the first few."""
    candidates = (
        torch.stack([each.distances(other, SIZE_MIN) for other in sketches if other is not each])
        for each in sketches[:JUDGED_PASSES]
    )
    return min(candidates, key=lambda distances_NL: float(distances_NL.amax(1).median()))
