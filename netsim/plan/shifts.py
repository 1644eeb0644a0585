"""Draws the members' daily shifts, and finds the periods in which timers may be coalesced. All functions are pure."""

import itertools
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from gossamer.netsim.scenario import ShiftEnd, ShiftsSpec

EXACT_BEFORE_S, EXACT_AFTER_S = 5.0, 20.0
"""Timers are exact for this long before and after every event."""
IDLE_MARGIN_S = 180.0
"""The same before and after a period without a shift, in which a stop or a timeout may still be pending."""
IDLE_SLACK_S = 3600.0


@dataclass(frozen=True, slots=True)
class Shift:
    machine: int
    start_s: float
    end_s: float
    end: ShiftEnd


@dataclass(frozen=True, slots=True)
class QuietPeriod:
    start_s: float
    end_s: float
    slack_s: float


def draw_day(
    spec: ShiftsSpec, day: int, window_s: float, shares: Sequence[float], rng: random.Random
) -> Iterator[Shift]:
    """Place each machine's share of the window at random. On the first day, all start together and thereby meet."""
    for machine, share in enumerate(shares):
        start_s = day * spec.day_s + (rng.uniform(0, 1 - share) * window_s if day else 0.0)
        yield Shift(machine, start_s, start_s + share * window_s, rng.choice(spec.ends))


def is_idle(shifts: Sequence[Shift], at_s: float) -> bool:
    """Return whether members work in shifts, and none does at ``at_s``."""
    return bool(shifts) and not any(shift.start_s <= at_s < shift.end_s for shift in shifts)


def quiet_periods(
    shifts: Sequence[Shift], events_s: Iterable[float], slack_s: float
) -> Iterator[QuietPeriod]:
    """Yield, in order, the periods between ``events_s`` and the starts and ends of shifts."""
    edges_s = (at_s for shift in shifts for at_s in (shift.start_s, shift.end_s))
    for last_s, next_s in itertools.pairwise(sorted({*events_s, *edges_s})):
        if is_idle(shifts, last_s):
            period = QuietPeriod(last_s + IDLE_MARGIN_S, next_s - IDLE_MARGIN_S, IDLE_SLACK_S)
        else:
            period = QuietPeriod(last_s + EXACT_AFTER_S, next_s - EXACT_BEFORE_S, slack_s)
        if period.slack_s and period.start_s < period.end_s:
            yield period
