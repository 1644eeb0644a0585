"""Classifies termination signals: the first one, duplicates of it, and a deliberate second one."""

from typing import Literal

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
