"""Decides when a node yields the machine: on battery power, and while another program uses its GPU heavily.

Loading a large model takes minutes, so both rules wait before they change their mind.
"""

import math
from collections.abc import Mapping

POLL_S = 5.0
STEADY_S = 9.0
"""A change counts once three polls in a row have seen it."""

HEAVY_PERCENT = 30.0
"""A game gets about half of a GPU that also trains. A video or a scrolling page needs a few percent."""
HEAVY_ALONE_PERCENT = 60.0
"""Without training, the GPU lowers its clock, so that light work takes a larger share of the time."""
ACTIVE_PERCENT = 10.0
"""A program that caused the pause prolongs it with this much, as in a game's menu."""

QUIET_S_MIN, QUIET_S_MAX = 60.0, 1800.0
RELAPSE_S = 600.0
"""If a pause follows this soon after the last one, the GPU must be quiet for twice as long before it ends."""


class BatteryRule:
    def __init__(self, on_battery: bool) -> None:
        self.applies = on_battery
        self._differs_since_s = math.inf

    def observe(self, now_s: float, on_battery: bool) -> None:
        self._differs_since_s = math.inf if on_battery == self.applies else min(self._differs_since_s, now_s)
        if now_s - self._differs_since_s >= STEADY_S:
            self.applies, self._differs_since_s = on_battery, math.inf


class GpuRule:
    def __init__(self) -> None:
        self.program = ""
        """The program to which the node yields; empty if there is none."""
        self._heavy_since_s: dict[str, float] = {}
        self._active_s = self._ended_s = -math.inf
        self._quiet_s = QUIET_S_MIN

    def observe(self, now_s: float, percents: Mapping[str, float], *, is_training: bool) -> None:
        """``percents`` has the share of the GPU's time that each other program has used since the last call."""
        limit = HEAVY_PERCENT if is_training else HEAVY_ALONE_PERCENT
        self._heavy_since_s = {
            name: self._heavy_since_s.get(name, now_s)
            for name, percent in percents.items()
            if percent >= limit
        }
        steady = [name for name, since_s in self._heavy_since_s.items() if now_s - since_s >= STEADY_S]
        if self.program and percents.get(self.program, 0.0) >= ACTIVE_PERCENT:
            self._active_s = now_s
        elif steady:
            if not self.program:
                is_relapse = now_s - self._ended_s < RELAPSE_S
                self._quiet_s = min(2 * self._quiet_s, QUIET_S_MAX) if is_relapse else QUIET_S_MIN
            self.program, self._active_s = max(steady, key=percents.__getitem__), now_s
        elif self.program and not self._heavy_since_s and now_s - self._active_s >= self._quiet_s:
            self.program, self._ended_s = "", now_s
