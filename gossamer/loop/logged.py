"""Averages the values that a program logs, without making a GPU wait for the CPU at every step."""

from __future__ import annotations

import re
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
        self._sums: dict[str, tuple[float | Tensor, int]] = {}
        self._means: dict[str, float] = {}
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
        if isinstance(value, Tensor):
            value = value.detach().item() if value.is_cpu else value.detach().float()
        total, count = self._sums.get(name, (0.0, 0))
        self._sums[name] = total + (value if isinstance(value, Tensor) else float(value)), count + 1

    def collect(self) -> None:
        """Make the means since the last call available to ``take``, once it has taken the previous ones."""
        if not self._sums or self._means:
            return
        if any(isinstance(total, Tensor) for total, _ in self._sums.values()):
            if time.perf_counter() < self._read_s + DEVICE_READ_S:
                return
            self._read_s = time.perf_counter()
        sums, self._sums = self._sums, {}
        self._means = {name: float(total) / count for name, (total, count) in sums.items()}

    def take(self) -> dict[str, float]:
        means, self._means = self._means, {}
        return means
