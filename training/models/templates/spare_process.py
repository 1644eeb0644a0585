"""Passes the process of a closed renderer on to the next one, because starting it takes a second."""

import subprocess
import threading

KEPT_S = 30.0


class SpareProcess:
    """Holds at most one idle process, and ends it if it is not taken within ``KEPT_S``."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: tuple[subprocess.Popen[bytes], threading.Timer] | None = None

    def keep(self, process: subprocess.Popen[bytes]) -> None:
        timer = threading.Timer(KEPT_S, self.clear)
        timer.daemon = True
        end(self._exchange((process, timer)))
        try:
            timer.start()
        except RuntimeError:  # The interpreter is exiting.
            self.clear()

    def take(self) -> subprocess.Popen[bytes] | None:
        process = self._exchange(None)
        if process is None or process.poll() is None:
            return process
        end(process)
        return None

    def clear(self) -> None:
        end(self._exchange(None))

    def _exchange(
        self, new: tuple[subprocess.Popen[bytes], threading.Timer] | None
    ) -> subprocess.Popen[bytes] | None:
        with self._lock:
            old, self._held = self._held, new
        if old is None:
            return None
        process, timer = old
        timer.cancel()
        return process


def end(process: subprocess.Popen[bytes] | None) -> None:
    if process is not None:
        process.kill()
        process.communicate()
