"""A byte stream with yamux's credit-based flow control, shared by the real and the simulated network.

The stream does no I/O: frames leave through a ``FrameSink`` and arrive through the ``deliver`` methods.
Returned credit is the sender's only evidence that the receiver is making progress.

Protocol negotiation is optimistic: the side that opens a stream may send immediately, but cannot read until
the peer has accepted the protocol.

A stream is *long* once it has sent a full frame's worth of bytes. A sink sends the frames of short streams first, so
heartbeats and requests do not wait behind blobs.
"""

import contextlib
import operator
from collections import deque
from collections.abc import Callable, Iterator
from typing import Protocol

import trio

from gossamer.common.buffers import Data
from gossamer.common.errors import MalformedMessage, ProtocolUnsupported
from gossamer.common.idle_timeout import renew

FRAME_PAYLOAD_BYTES = 65_507
"""Payload bytes of a full frame: with the 12-byte yamux header it fills one Noise message exactly (65,519)."""

COALESCE_BYTES_MAX = 4096
"""Small unread payloads are coalesced up to this size. Each has about 40 bytes of overhead, so a window that
arrived two bytes at a time would otherwise take twenty times its size in memory.
"""

GRANTS_PER_WINDOW = 16
"""Credit is returned in steps of 1/16 of the window (64 KiB). Even the slowest allowed reader then sends a
window update every few seconds, while an exchange smaller than one step needs none.
"""


DATA_FRAMES_QUEUED = 8
"""Maximum number of data frames queued in a sink, for short and for long streams each. Further senders wait."""


class FrameSink[S](Protocol):
    """The destination of a stream's frames. Only ``wait_sendable`` blocks, and only credit may overtake its stream."""

    def sendable(self, *, long: bool) -> bool:
        """Return whether another data frame of a short or ``long`` stream may be queued now."""

    async def wait_sendable(self, *, long: bool) -> None:
        """Wait until another data frame may be queued. The caller must queue it before its next checkpoint."""

    def send_data(self, stream: S, payload: memoryview) -> None:
        """Queue a data frame after ``wait_sendable``. The sink must copy ``payload``, which the caller may reuse."""

    def send_credit(self, stream: S, count: int) -> None:
        """Grant the peer ``count`` more bytes of credit."""

    def send_eof(self, stream: S) -> None:
        """Signal to the peer that no more bytes follow."""

    def send_reset(self, stream: S) -> None:
        """Signal to the peer that the stream is aborted in both directions."""

    def forget(self, stream: S) -> None:
        """Stop delivering frames to the stream."""


class _Exclusive:
    """Enforces trio's rule of one task per stream direction, by setting the attribute ``flag`` of ``stream``."""

    __slots__ = ("_flag", "_stream")

    def __init__(self, stream: FlowStream, flag: str) -> None:
        self._stream = stream
        self._flag = flag

    def __enter__(self) -> None:
        if getattr(self._stream, self._flag):
            raise trio.BusyResourceError(f"another task is {self._flag.removeprefix('_')}")
        setattr(self._stream, self._flag, True)

    def __exit__(self, *_: object) -> None:
        setattr(self._stream, self._flag, False)


class FlowStream(trio.abc.HalfCloseableStream):
    """A flow-controlled, ordered byte stream.

    Raises trio's ClosedResourceError if closed locally, BrokenResourceError if broken remotely, and
    BusyResourceError on concurrent use. Raises ProtocolUnsupported if the peer rejects the proposed protocol.
    """

    def __init__(
        self, sink: FrameSink[FlowStream], stream_id: int, *, credit: int, window_bytes: int, timeout_s: float
    ) -> None:
        """``credit`` is the initial send window and ``window_bytes`` the receive window granted to the peer."""
        self.stream_id = stream_id
        self._sink = sink
        self._timeout_s = timeout_s

        self._credit = self._credit_peak = credit
        self._credit_step = credit // GRANTS_PER_WINDOW
        """The most bytes that the peer may have read without returning credit."""
        self._bytes_sent = 0
        self.frame_bytes = FRAME_PAYLOAD_BYTES
        self._sending = False
        self._eof_sent = False
        self._writable = trio.lowlevel.ParkingLot()

        self.window_bytes = window_bytes
        self._grant_bytes = window_bytes // GRANTS_PER_WINDOW
        self._granted = window_bytes  # bytes the peer may still send
        self._consumed = 0  # bytes read whose credit has not been returned yet
        self._unread: deque[Data] = deque()
        self._receiving = False
        self._eof_received = False
        self._readable = trio.lowlevel.ParkingLot()

        self.agreed = True
        """False while this side has proposed a protocol that the peer has not accepted yet."""
        self.agreed_s = 0.0
        """When the peer accepted the protocol that this side proposed, on trio's clock."""
        self._parse_answer: Callable[[bytes], bytes | None] | None = None
        self._negotiated = trio.lowlevel.ParkingLot()

        self._closed = False
        self._broken = ""
        self._error_type: type[Exception] = trio.BrokenResourceError

    # --- protocol negotiation -------------------------------------------------------------------------------

    def propose(self, parse_answer: Callable[[bytes], bytes | None] | None = None) -> None:
        """Block reads until the peer has accepted the proposed protocol.

        ``parse_answer`` is fed the incoming bytes. It returns the bytes after the peer's acceptance, or None
        if that is incomplete, and raises ProtocolUnsupported or MalformedMessage. Without it, the sink must
        call ``agree`` or ``refuse``.
        """
        self.agreed = False
        self._parse_answer = parse_answer

    async def wait_agreed(self) -> None:
        """Wait up to ``timeout_s`` for the peer to accept the protocol. Reading does this implicitly."""
        if self.agreed:
            return
        with trio.move_on_after(self._timeout_s) as timeout:
            while not self.agreed:
                self._check_open()
                await self._negotiated.park()
        if timeout.cancelled_caught:
            self.reset(f"the peer did not answer within {self._timeout_s:g} s")
            self._check_open()

    def agree(self) -> None:
        self.agreed, self.agreed_s = True, trio.current_time()
        self._negotiated.unpark_all()

    def refuse(self, reason: str) -> None:
        self._error_type = ProtocolUnsupported
        self.reset(reason)

    def _after_answer(self, payload: bytes) -> bytes:
        """Feed ``payload`` to the negotiation and return any application bytes that follow it."""
        rest = None
        if self._parse_answer is not None and not self._broken:  # The rest of a frame may follow a refusal.
            try:
                rest = self._parse_answer(payload)
            except ProtocolUnsupported as refusal:
                self.refuse(refusal.what)
            except MalformedMessage as error:
                self.reset(f"invalid negotiation reply from the peer: {error.what}")
        if rest is None:
            return b""
        self.agree()
        return rest

    # --- sending --------------------------------------------------------------------------------------------

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send ``data``. Resets the stream if no byte can be sent for ``timeout_s`` seconds."""
        with _Exclusive(self, "_sending"):
            self._check_open()
            if self._eof_sent:
                raise trio.ClosedResourceError("the end of the stream was already sent")
            await trio.lowlevel.checkpoint()
            view = memoryview(data)
            if view and self.can_send_now(len(view)):  # Fast path: most sends need no timeout.
                self._check_open()
                return self._send_frame(view)
            with trio.move_on_after(self._timeout_s) as timeout:
                while view:
                    await self._wait_credit()
                    size = min(len(view), self._credit, self.frame_bytes)
                    await self._sink.wait_sendable(long=self._is_long_after(size))
                    self._check_open()
                    self._send_frame(view[:size])
                    view = view[size:]
                    renew(timeout, self._timeout_s)
            if timeout.cancelled_caught:
                self.reset(f"the peer took no data for {self._timeout_s:g} s")
                self._check_open()

    def send_now(self, data: bytes | memoryview) -> bool:
        """Send ``data`` only if that needs no waiting; return whether it was sent. Raises like ``send_all``."""
        self._check_open()
        if self._eof_sent:
            raise trio.ClosedResourceError("the end of the stream was already sent")
        if self._sending or not self.can_send_now(len(data)):
            return False
        self._send_frame(memoryview(data))
        return True

    def can_send_now(self, size: int) -> bool:
        return self._fits_one_frame(size) and self._sink.sendable(long=self._is_long_after(size))

    def _fits_one_frame(self, size: int) -> bool:
        return size <= self._credit and size <= self.frame_bytes

    @property
    def is_long(self) -> bool:
        """Whether its frames wait behind those of short streams. It stays true, which keeps them in order."""
        return self._is_long_after(0)

    def _is_long_after(self, size: int) -> bool:
        return self._bytes_sent + size >= FRAME_PAYLOAD_BYTES

    async def wait_queue_space(self, size: int) -> None:
        """Wait for space in the sink's queue, if that is all that prevents sending ``size`` bytes in one frame."""
        if self._fits_one_frame(size) and not self.can_send_now(size):
            with trio.move_on_after(self._timeout_s):
                await self._sink.wait_sendable(long=self._is_long_after(size))

    def _send_frame(self, payload: memoryview) -> None:
        self._credit -= len(payload)
        self._bytes_sent += len(payload)
        self._sink.send_data(self, payload)

    async def wait_send_all_might_not_block(self) -> None:
        with _Exclusive(self, "_sending"):
            self._check_open()
            await trio.lowlevel.checkpoint()
            await self._wait_credit()

    async def wait_consumed(self) -> None:
        """Wait until the peer has read everything sent, to within one step of returned credit."""
        with _Exclusive(self, "_sending"):
            self._check_open()
            while self._credit_peak - self._credit > self._credit_step:
                await self._writable.park()
                self._check_open()

    @property
    def bytes_delivered(self) -> int:
        """The bytes that the peer has read, to within one step of returned credit."""
        unconfirmed = self._credit_peak - self._credit
        return self._bytes_sent - (unconfirmed if unconfirmed > self._credit_step else 0)

    async def send_eof(self) -> None:
        with _Exclusive(self, "_sending"):
            self._check_open(broken=False)
            await trio.lowlevel.checkpoint()
            if not self._eof_sent and not self._broken:
                self._eof_sent = True
                self._sink.send_eof(self)

    async def _wait_credit(self) -> None:
        self._check_open()
        while self._credit <= 0:
            await self._writable.park()
            self._check_open()

    # --- receiving ------------------------------------------------------------------------------------------

    def expect_bulk(self) -> None:
        """Hint that a bulk transfer is about to be read. Subclasses may enlarge ``window_bytes``."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return between 1 and ``max_bytes`` bytes, or ``b""`` at end of file.

        There is no timeout, even while the protocol is being negotiated: the caller sets the deadline.
        """
        if max_bytes is not None and operator.index(max_bytes) < 1:
            raise ValueError("max_bytes must be at least 1")
        return self._take(max_bytes) if await self._wait_unread() else b""

    async def _wait_unread(self) -> bool:
        """Wait for data. Return False at end of file."""
        with _Exclusive(self, "_receiving"):
            self._check_open(broken=False)
            if self._unread or self._eof_received:
                await trio.lowlevel.checkpoint()  # Otherwise park() is the checkpoint.
            while not self._unread:
                if self._eof_received:
                    return False
                self._check_open()
                await self._readable.park()
                self._check_open(broken=False)
            return True

    def receive_now(self, max_bytes: int) -> bytes:
        """Return up to ``max_bytes`` buffered bytes, or ``b""``. Not a checkpoint; raises like ``receive_some``."""
        self._check_open(broken=False)
        return self._take(max_bytes) if self._unread and not self._receiving else b""

    def peek(self) -> Data:
        """Return a prefix of the buffered bytes without consuming it."""
        return self._unread[0] if self._unread and not self._receiving else b""

    async def receive_into(self, buffer: memoryview) -> int:
        """Read as much buffered data as fits into ``buffer`` and return the count. A checkpoint only if it waits."""
        if self._closed or self._receiving or not self._unread:
            await self._wait_unread()
        filled = 0
        while self._unread and filled < len(buffer):
            filled += self._move_next(buffer[filled:])
        self._return_credit(filled)
        return filled

    def _move_next(self, buffer: memoryview) -> int:
        chunk = self._next(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)

    @property
    def unread(self) -> bool:
        return bool(self._unread)

    def _take(self, max_bytes: int | None) -> bytes:
        chunk = bytes(self._next(max_bytes))
        self._return_credit(len(chunk))
        return chunk

    def _next(self, max_bytes: int | None) -> Data:
        chunk = self._unread.popleft()
        if max_bytes is not None and len(chunk) > max_bytes:
            self._unread.appendleft(chunk[max_bytes:])
            chunk = chunk[:max_bytes]
        return chunk

    def _return_credit(self, count: int) -> None:
        # Batched: one window update per 64 KiB or more instead of one per read.
        self._consumed += count
        if self._consumed >= self._grant_bytes and not (self._eof_received or self._broken):
            self._granted += self._consumed
            self._sink.send_credit(self, self._consumed)
            self._consumed = 0

    # --- closing --------------------------------------------------------------------------------------------

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close both directions. Data already sent is still delivered; further incoming data is discarded."""
        if not self._closed:
            self._closed = True
            if not self._broken:
                if not self._eof_sent:
                    self._eof_sent = True
                    self._sink.send_eof(self)
                if not self._eof_received:
                    # The reset follows our end of file, so it only stops the peer from sending.
                    self._sink.send_reset(self)
                self._sink.forget(self)
            self._unread.clear()
            self._wake()

    def reset(self, reason: str) -> None:
        """Abort both directions on both sides. Does nothing if the stream has already ended."""
        if not (self._closed or self._broken):
            self._sink.send_reset(self)
            self._sink.forget(self)
            self._unread.clear()
            self.mark_broken(reason)

    @contextlib.contextmanager
    def reset_on_error(self, reason: str) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.reset(reason)
            raise

    def mark_broken(self, reason: str) -> None:
        """Record that the connection was lost or the peer reset the stream. Buffered data stays readable."""
        self._broken = reason
        self._wake()

    # --- incoming frames ------------------------------------------------------------------------------------

    def accept_bytes(self, count: int) -> bool:
        """Charge ``count`` incoming bytes to the receive window. Return False if they exceed it."""
        self._granted -= count
        return self._granted >= 0

    def deliver(self, payload: Data) -> None:
        """Buffer incoming bytes that ``accept_bytes`` has already charged."""
        if not self.agreed:
            payload = self._after_answer(bytes(payload))
        if payload and not self._eof_received:
            unread = self._unread
            if unread and len(unread[-1]) + len(payload) <= COALESCE_BYTES_MAX:
                unread[-1] = b"".join((unread[-1], payload))
            else:
                unread.append(payload)
            if self._readable:
                self._readable.unpark_all()

    def deliver_eof(self) -> None:
        if not self.agreed:
            return self.reset("the peer ended the stream without an answer")
        self._eof_received = True
        if self._receiving:
            self._readable.unpark_all()

    def add_credit(self, count: int) -> None:
        self._credit += count
        if self._credit > self._credit_peak:  # The peer enlarged its window; it did not read this much.
            self._credit_peak = self._credit
            count = self._credit // GRANTS_PER_WINDOW
        # Many yamux implementations grant half a window at once.
        self._credit_step = max(self._credit_step, count)
        if self._sending:
            self._writable.unpark_all()

    def _wake(self) -> None:
        self._negotiated.unpark_all()
        if self._receiving:
            self._readable.unpark_all()
        if self._sending:
            self._writable.unpark_all()

    def _check_open(self, *, broken: bool = True) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this stream was closed")
        if broken and self._broken:
            raise self._error_type(self._broken)
