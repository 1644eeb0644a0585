"""A stream that switches to bulk frames once its link has proved fast.

Noise limits a message to 64 KiB, and on a fast link the per-message overhead exceeds the cost of encryption.
A bulk frame carries whole chunks without copies, but blocks the connection while it is in transit. Therefore
only the receiver, which can measure the link, may request bulk frames, and it does so per stream.
"""

from collections import deque
from typing import Protocol

import trio
from cryptography.exceptions import InvalidTag

from gossamer.common.buffers import Data, allocate_buffer
from gossamer.p2p.flow import FlowStream, FrameSink
from gossamer.p2p.libp2p.security.bulk_cipher import Sealed

BULK_FRAME_BYTES = 1 << 20
LONG_FRAME_BYTES = 4 << 20
BULK_CREDIT_BYTES = 12 * BULK_FRAME_BYTES
"""The amount by which the receive window grows in bulk mode."""
BULK_GRANT_BYTES = 4 * BULK_FRAME_BYTES
"""The most bytes that a receiver in bulk mode reads before it returns credit."""


class BulkSink(FrameSink[FlowStream], Protocol):
    @property
    def is_fast(self) -> bool:
        """True if the link has proved fast enough for bulk frames."""

    def request_bulk(self, stream: FlowStream, count: int) -> None:
        """Grant the peer ``count`` more bytes of credit and request bulk frames."""

    def end(self, reason: str, *, broken: bool = False) -> None:
        """End the connection."""


class BulkStream(FlowStream):
    """A FlowStream that requests bulk frames after ``expect_bulk`` is called. The switch is invisible to its users."""

    _sink: BulkSink

    def __init__(
        self, sink: BulkSink, stream_id: int, *, credit: int, window_bytes: int, timeout_s: float
    ) -> None:
        super().__init__(sink, stream_id, credit=credit, window_bytes=window_bytes, timeout_s=timeout_s)
        self.accepts_bulk = False
        self._sealed: deque[Sealed] = deque()
        """Unread payloads that have not been decrypted yet."""

    def send_in_bulk(self, *, long: bool) -> None:
        """Start sending bulk frames, at the peer's request."""
        self.frame_bytes = LONG_FRAME_BYTES if long else BULK_FRAME_BYTES
        self._credit_step = BULK_GRANT_BYTES

    def deliver_sealed(self, sealed: Sealed) -> None:
        """Buffer a bulk frame that ``accept_bytes`` has already charged. It is too large to be coalesced."""
        if not (self._eof_received or self._closed or self._broken):
            self._sealed.append(sealed)
            self.deliver(sealed.ciphertext)

    def expect_bulk(self) -> None:
        if not (self.accepts_bulk or self._closed or self._broken) and self._sink.is_fast:
            self.accepts_bulk = True
            self.window_bytes += BULK_CREDIT_BYTES
            self._granted += BULK_CREDIT_BYTES
            self._sink.request_bulk(self, BULK_CREDIT_BYTES)

    def peek(self) -> Data:
        return b"" if self._sealed else super().peek()

    def _move_next(self, buffer: memoryview) -> int:
        if self._next_is_sealed() and len(self._sealed[0]) <= len(buffer):
            return self._decrypt_next(buffer)
        return super()._move_next(buffer)

    def _next(self, max_bytes: int | None) -> Data:
        if self._next_is_sealed():
            self._decrypt_next(plaintext := allocate_buffer(len(self._sealed[0])))
            self._unread.appendleft(plaintext)
        return super()._next(max_bytes)

    def _next_is_sealed(self) -> bool:
        return bool(self._sealed) and self._unread[0] is self._sealed[0].ciphertext

    def _decrypt_next(self, buffer: memoryview) -> int:
        self._unread.popleft()
        sealed = self._sealed.popleft()
        try:
            sealed.decrypt_into(buffer)
        except InvalidTag as error:
            self._sink.end("the connection broke", broken=True)
            self.close()  # Otherwise later data would be read as if nothing were missing.
            raise trio.BrokenResourceError("a frame that does not decrypt") from error
        return len(sealed)
