"""Enforces trio's rule that only one task at a time may use each direction of a stream."""

from __future__ import annotations

import trio


class Exclusive:
    """Context manager that sets the attribute ``flag`` of ``stream``. Raises BusyResourceError if it is already set."""

    __slots__ = ("_flag", "_message", "_stream")

    def __init__(self, stream: trio.abc.Stream, flag: str, message: str) -> None:
        self._stream = stream
        self._flag = flag
        self._message = message

    def __enter__(self) -> None:
        if getattr(self._stream, self._flag):
            raise trio.BusyResourceError(self._message)
        setattr(self._stream, self._flag, True)

    def __exit__(self, *_: object) -> None:
        setattr(self._stream, self._flag, False)
