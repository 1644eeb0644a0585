"""What signals that end a process mean: the first, those that come with it, and that of a person in a hurry."""

from __future__ import annotations

from typing import Literal

ONE_WISH_S = 1.0
"""GNU timeout sends two signals at once, and a terminal that closes sends several."""


class EndSignals:
    """Those of one process."""

    def __init__(self) -> None:
        self._first_s: float | None = None

    def heard(self, now_s: float) -> Literal["stop", "stop already said", "at once"]:
        """What the signal means that has come at ``now_s``."""
        if self._first_s is None:
            self._first_s = now_s
            return "stop"
        return "at once" if now_s > self._first_s + ONE_WISH_S else "stop already said"
