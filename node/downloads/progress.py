"""Estimates the remaining time of a download, and reports its progress."""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import structlog

from gossamer.common.formatting import format_bytes, percent, rough_duration

LOG_EVERY_S = 3.0
SAMPLE_EVERY_S = 1.0
"""Bounds the number of samples, however often the status is read."""
WINDOW_S = 300.0
"""The rate is averaged over several merges of a large model, because each of them slows a download for a while."""

log = structlog.get_logger()


class TimeLeft:
    """Extrapolates the recent rate of one download. Bytes that it had at its first sample do not count."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def update(self, missing: int, now_s: float) -> float | None:
        """Return the seconds that the ``missing`` bytes will take, or None if nothing has arrived lately."""
        samples = self._samples
        if samples and missing > samples[0][1]:  # The download has begun again.
            samples.clear()
        if not samples or now_s - samples[-1][0] >= SAMPLE_EVERY_S:
            samples.append((now_s, missing))
        while now_s - samples[0][0] > WINDOW_S:
            samples.popleft()
        first_s, first_missing = samples[0]
        if len(samples) < 2 or not 0 < missing < first_missing:
            return None
        return missing * (now_s - first_s) / (first_missing - missing)


def log_download(doing: str, received: int, total: int, remaining_s: float | None, **more: object) -> None:
    """While a node starts, this line is also what the terminal, ``status`` and the dashboard show."""
    left = {"time_left": rough_duration(remaining_s)} if remaining_s else {}
    log.info(
        doing,
        activity=True,
        received=format_bytes(received),
        of=format_bytes(total),
        percent=percent(received, total),
        **left,
        **more,
    )


@contextlib.contextmanager
def logging_growth(doing: str, folder: Path, size: int) -> Iterator[None]:
    """Log the progress of a library that downloads ``size`` bytes into ``folder`` during the block."""
    done = threading.Event()
    before = folder_bytes(folder)

    def watch() -> None:
        time_left = TimeLeft()
        received = 0
        while received < size and not done.wait(LOG_EVERY_S):
            received = max(0, folder_bytes(folder) - before)
            log_download(doing, received, size, time_left.update(size - received, time.perf_counter()))

    thread = threading.Thread(target=watch, name="download progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(LOG_EVERY_S)


def folder_bytes(folder: Path) -> int:
    total = 0
    with contextlib.suppress(OSError):
        for file in folder.iterdir():
            with contextlib.suppress(OSError):  # It may have just been renamed.
                total += file.stat().st_size
    return total
