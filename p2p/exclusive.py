"""One task at a time in each direction of a stream, as trio's contract asks."""

from __future__ import annotations

import trio


class Exclusive:
    """Holds the attribute ``flag`` of ``stream``; a second task gets BusyResourceError."""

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
