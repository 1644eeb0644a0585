"""A stream that changes to bulk frames once its line has shown itself to be quick.

Noise allows 64 KiB in a message, and on a quick line the work for each takes longer than cipher and hash. A bulk frame
carries whole chunks of a shard. It is encrypted from where they lie, and decrypted to where they belong.

Nothing else moves on a connection while such a frame does, and none of it can be read before its end. So only a reader,
who sees how quickly bytes come, can ask for them, and for one stream at a time.
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

import trio
from cryptography.exceptions import InvalidTag

from gossamer.common.buffers import Data, buffer_of
from gossamer.p2p.flow import FlowStream, FrameSink
from gossamer.p2p.libp2p.security.bulk_cipher import Sealed

BULK_FRAME_BYTES = 1 << 20
LONG_FRAME_BYTES = 4 << 20
"""Of one for a reader that has asked for long ones."""
BULK_CREDIT_BYTES = 12 * BULK_FRAME_BYTES
"""By which the window grows."""
BULK_GRANT_BYTES = 4 * BULK_FRAME_BYTES
"""The most that a reader of bulk frames reads before credit comes back."""


class BulkSink(FrameSink[FlowStream], Protocol):
    """Where the frames of such a stream go."""

    @property
    def is_quick(self) -> bool:
        """Whether the line has shown itself to be."""

    def ask_for_bulk(self, stream: FlowStream, count: int) -> None:
        """Allow the other side ``count`` more bytes, and bulk frames."""

    def end(self, reason: str, *, broken: bool = False) -> None:
        """End the connection."""


class BulkStream(FlowStream):
    """As any other stream to those who use it. Only one that is told to ``expect_much`` changes."""

    _sink: BulkSink

    def __init__(
        self, sink: BulkSink, stream_id: int, *, credit: int, window_bytes: int, timeout_s: float
    ) -> None:
        super().__init__(sink, stream_id, credit=credit, window_bytes=window_bytes, timeout_s=timeout_s)
        self.takes_bulk = False
        self._sealed: deque[Sealed] = deque()
        """The unread pieces that are still ciphertext."""

    def send_in_bulk(self, *, long: bool) -> None:
        """The other side has asked for it."""
        self._frame_bytes = LONG_FRAME_BYTES if long else BULK_FRAME_BYTES
        self._credit_step = BULK_GRANT_BYTES

    def deliver_sealed(self, sealed: Sealed) -> None:
        """A bulk frame arrived, too large to be joined with another piece; it was accounted for before."""
        if not (self._eof_received or self._closed or self._broken):
            self._sealed.append(sealed)
            self.deliver(sealed.ciphertext)

    def expect_much(self) -> None:
        """Ask for bulk frames, if the line is known to be quick by now."""
        if not (self.takes_bulk or self._closed or self._broken) and self._sink.is_quick:
            self.takes_bulk = True
            self.window_bytes += BULK_CREDIT_BYTES
            self._granted += BULK_CREDIT_BYTES
            self._sink.ask_for_bulk(self, BULK_CREDIT_BYTES)

    def peek(self) -> Data:
        """Nothing while any of it is still ciphertext."""
        return b"" if self._sealed else super().peek()

    def _move_next(self, room: memoryview) -> int:
        if self._next_is_sealed() and len(self._sealed[0]) <= len(room):
            return self._open_next(room)
        return super()._move_next(room)

    def _next(self, max_bytes: int | None) -> Data:
        if self._next_is_sealed():
            self._open_next(plaintext := buffer_of(len(self._sealed[0])))
            self._unread.appendleft(plaintext)
        return super()._next(max_bytes)

    def _next_is_sealed(self) -> bool:
        return bool(self._sealed) and self._unread[0] is self._sealed[0].ciphertext

    def _open_next(self, room: memoryview) -> int:
        self._unread.popleft()
        sealed = self._sealed.popleft()
        try:
            sealed.open_into(room)
        except InvalidTag as error:
            self._sink.end("the connection broke", broken=True)
            self.close()  # What comes after it would be read as if nothing were missing.
            raise trio.BrokenResourceError("a frame that does not decrypt") from error
        return len(sealed)
