"""Classifies termination signals: the first one, duplicates of it, and a deliberate second one."""

from typing import Literal

STOP_S_MAX = 1800
"""A node bounds its own stop. Its closing merge may take five minutes, and the largest model's checkpoint longer."""
DEBOUNCE_S = 1.0
"""Signals within this time count as one. GNU timeout sends two at once, and a closing terminal sends several."""


class StopSignals:
    def __init__(self) -> None:
        self._first_s: float | None = None

    def classify(self, now_s: float) -> Literal["stop", "duplicate", "at once"]:
        if self._first_s is None:
            self._first_s = now_s
            return "stop"
        return "at once" if now_s > self._first_s + DEBOUNCE_S else "duplicate"
