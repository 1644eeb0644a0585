"""Limits how far compressed data may grow while it is unpacked. No I/O."""

UNPACKED_TIMES_MAX = 300
"""Text never nears it."""
UNPACKED_BYTES_FREE = 64 << 20


class Overgrown(ValueError):
    def __init__(self) -> None:
        super().__init__(f"it grows to over {UNPACKED_TIMES_MAX} times its size when it is unpacked")


def unpacked_bytes_max(packed: float) -> float:
    return UNPACKED_BYTES_FREE + UNPACKED_TIMES_MAX * packed


class Growth:
    """Applies the limit to every stretch of one file, so that it takes effect long before the file's end."""

    def __init__(self) -> None:
        self._packed = 0.0
        self._allowed = unpacked_bytes_max(0)

    def add(self, unpacked: int, *, position: float) -> None:
        """Count bytes that came out of the file up to ``position``. Raises Overgrown."""
        packed, self._packed = max(0.0, position - self._packed), max(position, self._packed)
        self._allowed = min(self._allowed + UNPACKED_TIMES_MAX * packed - unpacked, unpacked_bytes_max(0))
        if self._allowed < 0:
            raise Overgrown
