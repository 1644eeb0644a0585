"""The yamux stream multiplexer (https://github.com/hashicorp/yamux/blob/master/spec.md).

py-libp2p's session is not used because it only logs a peer that ignores the receive window, gives up on a
closed window after five seconds, and sends a frame for every read. This one bounds unread bytes, inbound
streams, queued frames and silence.
"""

import logging
import struct
from collections.abc import Callable
from typing import Final

import trio

from gossamer.common.limits import Limits
from gossamer.p2p.flow import FRAME_PAYLOAD_BYTES, FlowStream
from gossamer.p2p.libp2p.mux.bulk_stream import LONG_FRAME_BYTES, BulkStream
from gossamer.p2p.libp2p.mux.outbox import Outbox
from gossamer.p2p.libp2p.security.noise_stream import BulkNoiseStream

DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
SYN, ACK, FIN, RST = 1, 2, 4, 8
BULK, LONG = 0x100, 0x200
"""Extension flags. On a window update, BULK requests bulk frames (see ``bulk_stream``) and LONG requests long
ones. On a data frame, BULK announces a bulk payload.
"""
HEADER: Final = struct.Struct(">BBHII")  # version, type, flags, stream id, length
INITIAL_WINDOW_BYTES = 256 << 10
"""The initial window of every stream, per the specification. The opening frame grants more."""

WRITE_BYTES = 4 * (HEADER.size + FRAME_PAYLOAD_BYTES)
"""Maximum size of one batched write. Full frames fill whole Noise messages, and small frames share one."""
SLOW_WRITE_S = 0.05
"""After a write that took longer, the next has only one full frame, because nothing can overtake a write."""
CONTROL_FRAMES_MAX = 1024
"""Maximum number of queued control frames. A peer that triggers more without reading them is disconnected."""
FLUSH_TIMEOUT_S = 1.0
SILENT_INTERVALS_MAX = 4
"""A peer is disconnected after this many consecutive intervals without a byte. It is pinged after each of them."""

GO_AWAY_NORMAL = 0

_log = logging.getLogger(__name__)


class YamuxSession:
    """One multiplexed connection, and the BulkSink of its streams. ``run`` returns when the connection has ended.

    * ``admit`` is called for each inbound stream. A refused stream is reset.
    * ``arrived`` returns the total bytes received on the socket, including those that cannot be decrypted yet.
    * ``bulk`` enables bulk frames if the underlying stream supports them.
    """

    def __init__(
        self,
        carrier: trio.abc.Stream,
        *,
        initiator: bool,
        limits: Limits,
        admit: Callable[[], bool],
        arrived: Callable[[], int] = lambda: 0,
        bulk: bool = False,
    ) -> None:
        assert limits.receive_window_bytes >= INITIAL_WINDOW_BYTES, "yamux always grants 256 KiB"
        self._carrier = carrier
        self._bulk = carrier if bulk and isinstance(carrier, BulkNoiseStream) else None
        self._bulk_requested = False
        self._limits = limits
        self._admit = admit
        self._arrived = arrived
        self._next_id = 1 if initiator else 2
        self._streams: dict[int, FlowStream] = {}
        self._accepted_send, self._accepted = trio.open_memory_channel[FlowStream](
            limits.streams_per_peer_max
        )

        self._outbox = Outbox()
        self._write_bytes = WRITE_BYTES
        self._writing = False
        self._senders = {long: trio.lowlevel.ParkingLot() for long in (False, True)}
        """The short and the long streams that wait for room in the outbox."""
        self._outbox_filled = trio.lowlevel.ParkingLot()
        self._outbox_drained = trio.lowlevel.ParkingLot()

        self._received_data = True
        self._scope = trio.CancelScope()
        self.reason = ""
        """Human-readable reason why the connection ended; empty while it is open."""
        self.broken = False
        """True if the connection ended without either side closing it on purpose."""
        self.closed = trio.Event()

    @property
    def streams_open(self) -> int:
        return len(self._streams)

    async def run(self) -> None:
        """Send and receive frames until the connection ends. Raises only on cancellation."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write_frames)
                    nursery.start_soon(self._read_frames)
                    nursery.start_soon(self._watch_silence)
        finally:
            self.end("this node closed the connection")
            self._accepted_send.close()
            self.closed.set()
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._carrier)

    def end(self, reason: str, *, broken: bool = False) -> None:
        """End the connection immediately. Only the first reason is kept."""
        if not self.reason:
            self.reason, self.broken = reason, broken
        self._scope.cancel()
        for stream in self._streams.values():
            stream.mark_broken(self.reason)
        self._streams.clear()
        for senders in self._senders.values():
            senders.unpark_all()
        self._outbox_drained.unpark_all()

    async def aclose(self, reason: str) -> None:
        """End the connection gracefully, flushing queued frames for up to FLUSH_TIMEOUT_S."""
        if not self.reason:
            self.reason = reason
            self._queue_control(GO_AWAY, 0, 0, GO_AWAY_NORMAL, long=True)
            with trio.move_on_after(FLUSH_TIMEOUT_S):
                while (self._outbox or self._writing) and not self.closed.is_set():
                    await self._outbox_drained.park()
        self.end(reason)

    async def open_stream(self) -> FlowStream:
        """Open a stream, which is usable immediately. Raises BrokenResourceError if the connection has ended."""
        await trio.lowlevel.checkpoint()
        if self.reason:
            raise trio.BrokenResourceError(self.reason)
        stream = self._new_stream(self._next_id, credit=INITIAL_WINDOW_BYTES)
        self._next_id += 2
        self._queue_control(WINDOW_UPDATE, SYN, stream.stream_id, self._extra_window)
        return stream

    async def accept_stream(self) -> FlowStream:
        """Return the next inbound stream. Raises EndOfChannel if the connection has ended."""
        return await self._accepted.receive()

    # --- FrameSink ------------------------------------------------------------------------------------------

    def sendable(self, *, long: bool) -> bool:
        return self._outbox.room(long=long) > 0 and not self._senders[long] and not self.reason

    async def wait_sendable(self, *, long: bool) -> None:
        if not self.sendable(long=long) and not self.reason:
            await self._senders[long].park()

    def _admit_senders(self) -> None:
        """Wake the senders that have waited longest. If all competed for the room, some would never get any."""
        for long, senders in self._senders.items():
            senders.unpark(count=max(0, self._outbox.room(long=long)))

    def send_data(self, stream: FlowStream, payload: memoryview) -> None:
        if self._bulk is not None and len(payload) > FRAME_PAYLOAD_BYTES:
            header = HEADER.pack(0, DATA, BULK, stream.stream_id, len(payload))
            self._outbox.put_bulk(header, self._bulk.seal_bulk(payload))
        else:
            header = HEADER.pack(0, DATA, 0, stream.stream_id, len(payload))
            self._outbox.put_data(header + payload, long=stream.is_long)
        self._outbox_filled.unpark()

    @property
    def is_fast(self) -> bool:
        return self._bulk is not None and self._bulk.speed.is_fast(trio.current_time())

    def request_bulk(self, stream: FlowStream, count: int) -> None:
        """Request bulk frames. A peer without the extension sees an ordinary window update."""
        self._bulk_requested = True
        self._queue_control(WINDOW_UPDATE, BULK | LONG, stream.stream_id, count)

    def send_credit(self, stream: FlowStream, count: int) -> None:
        self._queue_control(WINDOW_UPDATE, 0, stream.stream_id, count)

    def send_eof(self, stream: FlowStream) -> None:
        self._queue_control(WINDOW_UPDATE, FIN, stream.stream_id, 0, long=stream.is_long)

    def send_reset(self, stream: FlowStream) -> None:
        self._queue_control(WINDOW_UPDATE, RST, stream.stream_id, 0, long=stream.is_long)

    def forget(self, stream: FlowStream) -> None:
        self._streams.pop(stream.stream_id, None)

    # --- the three tasks ------------------------------------------------------------------------------------

    async def _write_frames(self) -> None:
        while True:
            while not self._outbox:
                await self._outbox_filled.park()
            self._writing = True
            try:
                await self._write_next()
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return self.end("the connection broke", broken=True)
            self._writing = False
            self._admit_senders()
            self._outbox_drained.unpark_all()

    async def _write_next(self) -> None:
        """Write one batch of frames, and then the bulk payload that its last frame may announce."""
        began_s = trio.current_time()
        frames, ciphertext = self._outbox.take(self._write_bytes)
        await self._carrier.send_all(frames)
        if ciphertext is not None:
            assert self._bulk is not None
            self._admit_senders()
            await self._bulk.send_bulk(ciphertext)
        if len(frames) >= FRAME_PAYLOAD_BYTES:
            is_slow = trio.current_time() - began_s > SLOW_WRITE_S
            self._write_bytes = HEADER.size + FRAME_PAYLOAD_BYTES if is_slow else WRITE_BYTES

    async def _watch_silence(self) -> None:
        # Count intervals instead of comparing clocks, so that the peer is not blamed if this process was suspended.
        silent_intervals = 0
        while silent_intervals < SILENT_INTERVALS_MAX:
            if not self._received_data:
                self._queue_control(PING, SYN, 0, 0)
            self._received_data = False
            # On a slow link one Noise message can take longer than the timeout, so partial messages count too.
            arrived = self._arrived()
            # Divide by one extra interval, so that silence starting mid-interval is still detected in time.
            await trio.sleep(self._limits.peer_silence_s / (SILENT_INTERVALS_MAX + 1))
            silent = not self._received_data and self._arrived() == arrived
            silent_intervals = silent_intervals + 1 if silent else 0
        self.end(f"no response for {self._limits.peer_silence_s:g} s", broken=True)

    async def _read_frames(self) -> None:
        try:
            await self._read_to_end()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self.end("the connection broke", broken=True)

    async def _read_to_end(self) -> None:
        header = b""  # a partial header left over from the previous message
        payload_left = 0
        flags = 0
        stream: FlowStream | None = None
        while True:
            received = await self._carrier.receive_some()
            if not received:
                # A graceful close sends GO_AWAY first.
                return self.end("the peer closed the connection", broken=True)
            self._received_data = True
            data = memoryview(header + received if header else received)
            offset = 0
            while offset < len(data):
                if payload_left:
                    count = min(payload_left, len(data) - offset)
                    if stream is not None:
                        # A view keeps the whole message alive, so copy unless the payload is nearly all of it.
                        payload = data[offset : offset + count]
                        stream.deliver(payload if 16 * count > 15 * len(data) else bytes(payload))
                    offset += count
                    payload_left -= count
                    if payload_left:
                        break
                    self._end_frame(stream, flags)
                    continue
                if len(data) - offset < HEADER.size:
                    break
                version, kind, flags, stream_id, length = HEADER.unpack_from(data, offset)
                offset += HEADER.size
                if version != 0 or kind > GO_AWAY:
                    return self._protocol_error("the peer does not speak yamux")
                if kind == PING:
                    if flags & SYN:
                        self._queue_control(PING, ACK, 0, length)
                    continue
                if kind == GO_AWAY:
                    return self.end("the peer closed the connection")
                stream = self._open_inbound(stream_id) if flags & SYN else self._streams.get(stream_id)
                if kind == WINDOW_UPDATE:
                    if stream is not None:
                        stream.add_credit(length)
                    if flags & BULK and isinstance(stream, BulkStream):
                        stream.send_in_bulk(long=bool(flags & LONG))
                    self._end_frame(stream, flags)
                    continue
                if stream is None:
                    # The stream was closed locally while the data was in flight; stop the sender. Our own last
                    # frames on it may still be queued.
                    self._queue_control(WINDOW_UPDATE, RST, stream_id, 0, long=True)
                if flags & BULK:
                    if offset < len(data) or not await self._receive_bulk(stream, length):
                        return self._protocol_error("the peer sent an invalid or unrequested bulk frame")
                    self._end_frame(stream, flags)
                    continue
                if length > self._limits.receive_window_bytes or (
                    stream is not None and not stream.accept_bytes(length)
                ):
                    return self._protocol_error("the peer sent past its receive window")
                payload_left = length
                if not length:
                    self._end_frame(stream, flags)
            header = bytes(data[offset:])

    async def _receive_bulk(self, stream: FlowStream | None, size: int) -> bool:
        """Receive a bulk payload, or return False if it was not requested. ``stream`` is None if already closed."""
        if self._bulk is None or not (
            self._bulk_requested and FRAME_PAYLOAD_BYTES < size <= LONG_FRAME_BYTES
        ):
            return False
        if stream is None:
            await self._bulk.receive_bulk(size)
        elif isinstance(stream, BulkStream) and stream.accepts_bulk and stream.accept_bytes(size):
            stream.deliver_sealed(await self._bulk.receive_bulk(size))
        else:
            return False
        return True

    @property
    def _extra_window(self) -> int:
        return self._limits.receive_window_bytes - INITIAL_WINDOW_BYTES

    def _new_stream(self, stream_id: int, *, credit: int) -> FlowStream:
        stream = (FlowStream if self._bulk is None else BulkStream)(
            self,
            stream_id,
            credit=credit,
            window_bytes=self._limits.receive_window_bytes,
            timeout_s=self._limits.stream_timeout_s,
        )
        self._streams[stream_id] = stream
        return stream

    def _open_inbound(self, stream_id: int) -> FlowStream | None:
        ours = stream_id % 2 == self._next_id % 2
        if ours or stream_id in self._streams:
            self._protocol_error("the peer opened a stream with an invalid or duplicate id")
            return None
        if not self._admit():
            self._queue_control(WINDOW_UPDATE, RST, stream_id, 0)
            return None
        stream = self._new_stream(stream_id, credit=INITIAL_WINDOW_BYTES)
        try:
            self._accepted_send.send_nowait(stream)
        except trio.WouldBlock:
            stream.reset("opened faster than it can be served")
            return None
        self._queue_control(WINDOW_UPDATE, ACK, stream_id, self._extra_window)
        return stream

    def _end_frame(self, stream: FlowStream | None, flags: int) -> None:
        if stream is None:
            return
        if flags & RST:
            self.forget(stream)
            stream.mark_broken("the peer reset the stream")
        elif flags & FIN:
            stream.deliver_eof()

    def _queue_control(
        self, kind: int, flags: int, stream_id: int, value: int, *, long: bool = False
    ) -> None:
        """Queue a frame without payload. With ``long``, it follows all frames that are already queued."""
        if self._outbox.control_frames >= CONTROL_FRAMES_MAX:
            return self.end("the peer does not read its control frames")
        self._outbox.put_control(HEADER.pack(0, kind, flags, stream_id, value), long=long)
        self._outbox_filled.unpark()

    def _protocol_error(self, reason: str) -> None:
        _log.info("dropping a connection: %s", reason)
        self.end(reason)
