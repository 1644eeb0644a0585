"""Reports how far a long trial has come."""

import sys
import time

from gossamer.common.formatting import duration

EVERY_S = 120.0


class Progress:
    def __init__(self) -> None:
        self._began_s = self._shown_s = time.perf_counter()

    def show(self, share: float) -> None:
        now_s = time.perf_counter()
        if now_s > self._shown_s + EVERY_S and share > 0:
            self._shown_s = now_s
            left_s = (now_s - self._began_s) * (1 - share) / share
            print(f"  {share:.0%} of this run, {duration(left_s)} left", file=sys.stderr, flush=True)
