"""Dispatch inbound streams to protocol handlers. An exception in a handler only resets that handler's stream."""

import logging
from collections import Counter

import trio

from gossamer.common.errors import GossamerError, ProtocolUnsupported
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.transport import PeerId, ProtocolName, StreamHandler

_log = logging.getLogger(__name__)


class ProtocolRouter:
    """The protocol handlers of one transport. Handlers run as tasks in ``nursery``."""

    def __init__(self, limits: Limits, nursery: trio.Nursery) -> None:
        self._limits = limits
        self._nursery = nursery
        self._handlers: dict[ProtocolName, StreamHandler] = {}
        self._active_streams: Counter[PeerId] = Counter()
        self.streams_refused = 0

    def serve(self, protocol: ProtocolName, handler: StreamHandler) -> None:
        assert protocol not in self._handlers, f"{protocol} is served already"
        self._handlers[protocol] = handler

    def served(self) -> list[ProtocolName]:
        return list(self._handlers)

    def admit(self, peer: PeerId) -> bool:
        """Try to claim a slot for an inbound stream of ``peer``. On success the caller must ``answer`` it."""
        if self._active_streams[peer] >= self._limits.streams_per_peer_max:
            self.streams_refused += 1
            return False
        self._active_streams[peer] += 1
        return True

    def answer(self, peer: PeerId, stream: FlowStream) -> None:
        """Start a task that negotiates the protocol of an admitted stream and runs its handler."""
        self._nursery.start_soon(self._serve, peer, stream, None)

    def serves(self, protocol: ProtocolName) -> bool:
        return protocol in self._handlers

    def answer_agreed(self, peer: PeerId, stream: FlowStream, protocol: ProtocolName) -> None:
        """Start the handler for an admitted stream whose protocol is already known and supported."""
        self._nursery.start_soon(self._serve, peer, stream, protocol)

    async def _serve(self, peer: PeerId, stream: FlowStream, protocol: ProtocolName | None) -> None:
        try:
            if protocol is None:
                with trio.fail_after(self._limits.stream_timeout_s):
                    protocol = await self._negotiate(stream)
            await self._handlers[protocol](peer, stream)
            stream.close()
        except (GossamerError, trio.BrokenResourceError, trio.TooSlowError) as error:
            _log.debug("a stream of %s for %s failed: %s", peer, protocol or "an unknown protocol", error)
        except Exception:
            _log.exception("the handler of %s failed on a stream of %s", protocol, peer)
        finally:
            stream.reset("the handler did not finish")
            self._active_streams[peer] -= 1
            if not self._active_streams[peer]:
                del self._active_streams[peer]

    async def _negotiate(self, stream: FlowStream) -> ProtocolName:
        try:
            return await multistream.answer(stream, self._handlers)
        except ProtocolUnsupported:
            # Many multiplexers drop unread data on a reset, which would lose our rejection. So drain what the
            # dialler sent optimistically, up to one window, until it closes the stream.
            await stream.send_eof()
            remaining = self._limits.receive_window_bytes
            while remaining and (received := await stream.receive_some(remaining)):
                remaining -= len(received)
            stream.close()
            raise
