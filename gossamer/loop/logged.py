"""Averages the values that a program logs, without making a GPU wait for the CPU at every step."""

import re
import threading
import time

from torch import Tensor

NAMES_MAX = 32
NAME = re.compile(r"[\w./ -]{1,64}")
DEVICE_READ_S = 0.5
"""Values on a GPU are read at most this often."""


class LoggedValues:
    """``add`` and ``collect`` run on the training thread, and ``take`` on any thread."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._sums: dict[str, tuple[float, int]] = {}
        self._lock = threading.Lock()
        self._device_sums: dict[str, tuple[Tensor | float, int]] = {}
        self._read_s = 0.0

    def add(self, name: str, value: float | Tensor) -> None:
        """Raises ValueError for a bad name or too many, and TypeError unless ``value`` is one number."""
        if name not in self._names:
            if not NAME.fullmatch(name) or len(self._names) == NAMES_MAX:
                raise ValueError(
                    f"cannot log {name!r}: use at most {NAMES_MAX} names of 1 to 64 plain characters"
                )
            self._names.add(name)
        if isinstance(value, Tensor) and value.numel() != 1:
            raise TypeError(f"cannot log {name}: it has {value.numel()} elements instead of one")
        if isinstance(value, Tensor) and not value.is_cpu:
            total, count = self._device_sums.get(name, (0.0, 0))
            self._device_sums[name] = total + value.detach().float(), count + 1
        else:
            self._add_sum(name, float(value.detach() if isinstance(value, Tensor) else value), 1)

    def _add_sum(self, name: str, total: float, count: int) -> None:
        with self._lock:
            earlier_total, earlier_count = self._sums.get(name, (0.0, 0))
            self._sums[name] = earlier_total + total, earlier_count + count

    def collect(self) -> None:
        """Make the values that are on a GPU available to ``take``, unless that was done a moment ago."""
        if self._device_sums and time.perf_counter() >= self._read_s + DEVICE_READ_S:
            self._read_s = time.perf_counter()
            sums, self._device_sums = self._device_sums, {}
            for name, (total, count) in sums.items():
                self._add_sum(name, float(total), count)

    def take(self) -> dict[str, float]:
        """Return the means since the last call."""
        with self._lock:
            sums, self._sums = self._sums, {}
        return {name: total / count for name, (total, count) in sums.items()}
