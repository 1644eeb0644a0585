"""Smooths the speed of a node's steps, which sets its part in the pace of merges. No I/O."""

import math

from gossamer.node.progress.loss_monitor import SMOOTHING_STEPS

CHANGE_FACTOR, CHANGE_SLICES, CHANGE_S = 2.0, 3, 30.0
"""The speed has changed once this many slices in a row, which take this long together, differ by this factor."""


class SpeedSmoother:
    """A moving average that starts over after a lasting change, as when another program takes the GPU.

    The average alone would lag for dozens of steps, and a slow member misses all merges until it knows that it is slow.
    """

    def __init__(self) -> None:
        self._direction = 0
        self._slices = self._steps = 0
        self._seconds = 0.0

    def updated(self, usual: float, steps: int, elapsed_s: float) -> float:
        """Return the steps per second after one more slice. ``usual`` is the previous result, or 0 if there is none."""
        speed = steps / elapsed_s
        usual = usual or speed
        direction = (speed > CHANGE_FACTOR * usual) - (CHANGE_FACTOR * speed < usual)
        if not direction or direction != self._direction:
            self._slices, self._steps, self._seconds = 0, 0, 0.0
        self._direction = direction
        self._slices += 1
        self._steps += steps
        self._seconds += elapsed_s
        if self._slices >= CHANGE_SLICES and self._seconds >= CHANGE_S:
            self._direction = 0
            return self._steps / self._seconds
        keep = math.exp(-steps / SMOOTHING_STEPS)
        return keep * usual + (1 - keep) * speed
