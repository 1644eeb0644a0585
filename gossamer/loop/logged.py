"""Records the values that a program logs, without making a GPU wait for the CPU at every step."""

import re
import threading
import time
from pathlib import Path

from torch import Tensor

from gossamer.loop.errors import log
from gossamer.node.daemon.monitoring.tensorboard import EventFile, Scalar

NAMES_MAX = 32
NAME = re.compile(r"[\w./ -]{1,64}")
COLLECT_S = 0.5
"""The training thread reads values on a GPU, and writes the file, at most this often."""


class LoggedValues:
    """``write`` and the methods that take values run on any thread, and the others on the training thread."""

    def __init__(self, run_folder: Path) -> None:
        self._file = EventFile.of_run(run_folder)
        self._names: set[str] = set()
        self._lock = threading.RLock()
        self._on_devices: list[tuple[str, int, Tensor]] = []
        self._unwritten: list[Scalar] = []
        self._latest: dict[str, float] = {}
        self._loss_sum, self._losses = 0.0, 0
        self._collected_s = 0.0
        self._is_closed = self._has_failed = False

    def add(self, name: str, step: int, value: float | Tensor) -> None:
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
            self._on_devices.append((name, step, value.detach().clone()))
        else:
            self._record(name, step, float(value.detach() if isinstance(value, Tensor) else value))
        self.collect()

    def _record(self, name: str, step: int, value: float) -> None:
        with self._lock:
            self._unwritten.append(Scalar(f"logged/{name}", step, value))
            if name == "loss":
                self._loss_sum, self._losses = self._loss_sum + value, self._losses + 1
            else:
                self._latest[name] = value

    def collect(self) -> None:
        """Read and write all values, unless that was done a moment ago."""
        if self._is_closed or time.perf_counter() >= self._collected_s + COLLECT_S:
            self._collected_s = time.perf_counter()
            self.read_devices()
            self.write()

    def read_devices(self) -> None:
        values, self._on_devices = self._on_devices, []
        for name, step, value in values:
            self._record(name, step, float(value))

    def write(self) -> None:
        with self._lock:
            scalars, self._unwritten = self._unwritten, []
            try:
                self._file.append(scalars, time.time())  # noqa: TID251 - the file has wall-clock times
            except OSError as error:
                if not self._has_failed:
                    log.warning("cannot write the TensorBoard file: %s; training continues", error)
                self._has_failed = True

    def close(self) -> None:
        """Write all values, and any later one at once."""
        self._is_closed = True
        self.collect()

    def take_loss(self) -> float | None:
        """Return the mean since the last call."""
        with self._lock:
            mean = self._loss_sum / self._losses if self._losses else None
            self._loss_sum, self._losses = 0.0, 0
        return mean

    def take_latest(self) -> dict[str, float]:
        """Return the latest of each other value that was logged since the last call."""
        with self._lock:
            latest, self._latest = self._latest, {}
        return latest
