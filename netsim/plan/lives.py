"""Draws whether a seed's founder leaves for good, and the hours in which every machine is off. No I/O."""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gossamer.netsim.plan.shifts import Shift
from gossamer.netsim.scenario import Scenario, ShiftEnd

OUTAGE_S = (3600.0, 3 * 3600.0)
LEAVING_SHARES = (0.1, 0.8)
"""The founder wants to leave in this part of the time before the liveness phase."""


@dataclass(frozen=True, slots=True)
class Outage:
    """It is inserted into the seed's time, so that the members train as long as without it."""

    at_s: float
    for_s: float
    ends: tuple[ShiftEnd, ...]
    """How each machine goes off, unless it works in shifts and is off already."""

    def delayed(self, at_s: float) -> float:
        return at_s + self.for_s if at_s >= self.at_s else at_s

    def delayed_shift(self, shift: Shift) -> Shift:
        delay_s = self.delayed(shift.start_s) - shift.start_s
        return replace(shift, start_s=shift.start_s + delay_s, end_s=shift.end_s + delay_s)

    def shifts_of(self, machine: int) -> Sequence[Shift]:
        """Return the shifts of a machine that is otherwise always on."""
        end = self.ends[machine]
        return Shift(machine, 0.0, self.at_s, end), Shift(machine, self.at_s + self.for_s, math.inf, end)


def draw_outage(scenario: Scenario, calm_at_s: float, rng: random.Random) -> Outage | None:
    """It follows a day of shifts, or else the last fault."""
    if rng.random() >= scenario.members.all_off:
        return None
    spec = scenario.shifts
    at_s = spec.day_s * rng.randint(1, int(calm_at_s / spec.day_s)) if spec.window_s else calm_at_s
    return Outage(at_s, rng.uniform(*OUTAGE_S), tuple(rng.choices(spec.ends, k=scenario.nodes)))


def draw_founders_exit(scenario: Scenario, calm_at_s: float, rng: random.Random) -> float | None:
    """A member must remain to train, and among strangers two, because a volunteer waits while it is alone."""
    remaining = scenario.nodes - scenario.keepers - 1
    if rng.random() >= scenario.members.founder_leaves or remaining < 1 + bool(scenario.run.merge.newcomers):
        return None
    return rng.uniform(*LEAVING_SHARES) * calm_at_s
