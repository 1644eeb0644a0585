"""Simulated connections: two endpoints that exchange frames, and the streams on top of them.

Streams are the production ``FlowStream``, so flow control, timeouts and errors are the real code. As on the
real network, the frame that opens a stream also proposes its protocol, and data may follow immediately.
"""

import itertools
import math
import random
from collections import deque
from enum import IntEnum
from typing import Protocol

import trio

from gossamer.common.buffers import Data
from gossamer.common.limits import Limits
from gossamer.netsim.world.circuits import Circuit, MemberCircuit
from gossamer.netsim.world.determinism import SimClock, sim_clock
from gossamer.netsim.world.links import FRAME_OVERHEAD_BYTES, AccessLinks, Cuts, LinkModel
from gossamer.p2p.flow import DATA_FRAMES_QUEUED, FRAME_PAYLOAD_BYTES, FlowStream
from gossamer.p2p.libp2p.tcp.metered import Meter
from gossamer.p2p.streams.protocols import ProtocolRouter
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName

FRAME_BYTES_MAX = 512 << 10
"""Half of a stream's window, so that one frame is sent while the credit for the previous one returns."""
FRAME_S_MAX = 0.21
"""The longest time that an enlarged frame occupies a link, and so delays small messages. It is 512 KiB at 20 Mbit/s."""
QUEUED_BYTES = DATA_FRAMES_QUEUED * FRAME_PAYLOAD_BYTES
"""A connection queues as many bytes in enlarged frames as it would in ordinary ones."""
SENDERS_WOKEN = 2
"""An enlarged frame makes room for only one sender. A second is woken in case the first one's stream has ended."""


class FrameType(IntEnum):
    OPEN = 0
    AGREED = 1
    REFUSED = 2
    DATA = 3
    CREDIT = 4
    EOF = 5
    RESET = 6
    CLOSE = 7
    BREAK = 8


class DeliveryObserver(Protocol):
    """An observer of every delivery. Hosts are identified by number."""

    def delivered(
        self, at_s: float, source: int, target: int, kind: FrameType, stream_id: int, payload: Data
    ) -> None:
        """Record that a frame has arrived."""


class NetworkState:
    """The state shared by all connections of a network: the clock, the RNG, network partitions and counters."""

    def __init__(self, rng: random.Random, limits: Limits) -> None:
        self.limits = limits
        self.clock: SimClock = sim_clock()
        self.rng = rng
        self.cuts = Cuts()
        self.enlarges_frames = False
        """Whether direct connections send bulk data in larger frames, which saves events."""
        self.trace: DeliveryObserver | None = None
        self.deliveries = 0
        """The number of frames delivered. ``messages`` counts only data frames."""
        self.messages = 0


class ConnectionHost(Protocol):
    number: int
    access_links: AccessLinks
    meter: Meter
    protocols: ProtocolRouter

    @property
    def network(self) -> NetworkState:
        """The network that the host is on."""

    @property
    def local(self) -> PeerInfo:
        """The host's peer id and addresses."""

    def forget(self, side: Endpoint, reason: str, *, broken: bool) -> None:
        """Handle the end of one of the host's connections."""


class Endpoint:
    """One endpoint of a connection. Implements ``FrameSink`` by sending frames to the other endpoint."""

    def __init__(self, host: ConnectionHost, peer: PeerId, link: LinkModel, *, outbound: bool) -> None:
        self.host = host
        self.peer = peer
        self.link = link
        """The link model for outgoing frames."""
        self.streams: dict[int, FlowStream] = {}
        self.closed = False
        self.dialled: str | None = None
        """The address that was dialled, or None for an inbound connection."""
        self.other: Endpoint = self
        """The remote endpoint, set by ``SimNetwork.connect``."""
        self.circuit: Circuit | None = None
        """Set on both endpoints of a relayed connection. See ``reroute``."""
        self._draining: Circuit | None = None
        """Replaces ``circuit`` while earlier frames are queued at its relay, so that none is overtaken."""
        self._frames_at_relay = self._bytes_at_relay = 0
        self._was_relayed = False
        self._network = host.network
        self._ids = itertools.count(1 if outbound else 2, 2)
        self._last_due_s = self._free_s = 0.0
        self._held_outbound: deque[tuple[FrameType, int, Data, bool]] = deque()
        """Outgoing frames held back by a network partition."""
        self._held_inbound: deque[tuple[FrameType, int, Data]] = deque()
        """Incoming frames that were in flight when a network partition began."""
        self._unsent = [0, 0]
        """The numbers of data frames queued for the uplink: of short streams, and of long ones."""
        self._unsent_long_bytes = 0
        self._uplink_waiters = trio.lowlevel.ParkingLot()

    def reroute(self, circuit: Circuit | None, link: LinkModel) -> None:
        """Send further frames through ``circuit``, or directly. Open streams continue."""
        self.circuit, self.link = circuit, link
        self._was_relayed |= circuit is not None

    def depends_on(self, relay: PeerId) -> bool:
        circuits = (self.circuit, self._draining if self._frames_at_relay else None)
        return any(circuit is not None and circuit.relay == relay for circuit in circuits)

    @property
    def hops(self) -> list[tuple[PeerId, PeerId]]:
        """The pairs of hosts between which outgoing frames travel."""
        relays = [self.circuit.relay] if isinstance(self.circuit, MemberCircuit) else []
        return list(itertools.pairwise([self.host.local.peer, *relays, self.peer]))

    @property
    def is_cut(self) -> bool:
        """Whether a network partition holds outgoing frames."""
        return any(itertools.starmap(self._network.cuts.blocks, self.hops))

    def send_frame(self, kind: FrameType, stream_id: int, payload: Data = b"", long: bool = False) -> None:
        """Send a frame through the local uplink, the network and the remote downlink.

        On the uplink, it overtakes the frames of long streams unless it is ``long`` itself.
        """
        network = self._network
        if self._held_outbound or (network.cuts.active and self.is_cut):
            self._held_outbound.append((kind, stream_id, payload, long))
            return
        up = self.host.access_links.up
        if up.free:
            self._propagate(kind, stream_id, payload)
        elif kind is FrameType.DATA:
            self._unsent[long] += 1
            self._unsent_long_bytes += long * len(payload)
            up.transmit(
                self, len(payload), self._on_uplink_sent, stream_id, payload, long, overtakes=not long
            )
        else:
            up.transmit(self, len(payload), self._propagate, kind, stream_id, payload, overtakes=not long)

    def _on_uplink_sent(self, stream_id: int, payload: Data, long: bool) -> None:
        self._unsent[long] -= 1
        self._unsent_long_bytes -= long * len(payload)
        if self._network.enlarges_frames:
            self._uplink_waiters.unpark(count=SENDERS_WOKEN)
        else:
            self._uplink_waiters.unpark_all()
        self._propagate(FrameType.DATA, stream_id, payload)

    def resume(self) -> None:
        """Deliver the incoming frames that a healed network partition held, unless another one still blocks them.

        The receiver does this, because the sender may have closed since, and its closing frame may be held too.
        """
        far = self.other
        if not (self._held_inbound or far._held_outbound) or far.is_cut:
            return
        inbound, self._held_inbound = self._held_inbound, deque()
        for frame in inbound:
            self.deliver(*frame)
        held, far._held_outbound = far._held_outbound, deque()
        for outgoing in held:
            far.send_frame(*outgoing)

    def lose_power(self) -> None:
        self._held_outbound.clear()
        self.abort("the power went")

    def _propagate(self, kind: FrameType, stream_id: int, payload: Data) -> None:
        network, link = self._network, self.link
        self.host.meter.bytes_sent += len(payload) + FRAME_OVERHEAD_BYTES
        sent_s = network.clock.current_time()
        if link.bytes_per_s != math.inf:
            sent_s = max(sent_s, self._free_s) + (len(payload) + FRAME_OVERHEAD_BYTES) / link.bytes_per_s
            self._free_s = sent_s
        due_s = sent_s + link.latency_s
        if link.jitter_s:
            due_s += network.rng.random() * link.jitter_s
        self._last_due_s = due_s = max(due_s, self._last_due_s)
        arrive = self._pass_relay if self._was_relayed else self.other.arrive
        network.clock.at(due_s, arrive, kind, stream_id, payload)

    def _pass_relay(self, kind: FrameType, stream_id: int, payload: Data) -> None:
        circuit = self._draining = self._draining if self._frames_at_relay else self.circuit
        if isinstance(circuit, MemberCircuit):
            self._frames_at_relay += 1
            self._bytes_at_relay += len(payload)
            circuit.forward(self, len(payload), self._leave_relay, kind, stream_id, payload)
        elif (
            circuit is None
            or kind in (FrameType.CLOSE, FrameType.BREAK)
            or circuit.carries(stream_id, len(payload))
        ):
            self.other.arrive(kind, stream_id, payload)
        else:
            for side in (self, self.other):
                if stream := side.streams.pop(stream_id, None):
                    stream.mark_broken("the relay closed the circuit")

    def _leave_relay(self, kind: FrameType, stream_id: int, payload: Data) -> None:
        self._frames_at_relay -= 1
        self._bytes_at_relay -= len(payload)
        self._uplink_waiters.unpark_all()
        self.other.arrive(kind, stream_id, payload)

    def arrive(self, kind: FrameType, stream_id: int, payload: Data) -> None:
        """Pass an incoming frame through the downlink, behind any that are already queued."""
        down = self.host.access_links.down
        if down.free:
            self.deliver(kind, stream_id, payload)
        elif not self.closed:
            down.transmit(self, len(payload), self.deliver, kind, stream_id, payload)

    def deliver(self, kind: FrameType, stream_id: int, payload: Data) -> None:
        """Deliver an incoming frame, or hold it if a network partition began while it was in flight."""
        if self.closed:
            return
        network = self._network
        if network.cuts.active and self.other.is_cut:
            self._held_inbound.append((kind, stream_id, payload))
            return
        network.deliveries += 1
        self.host.meter.bytes_received += len(payload) + FRAME_OVERHEAD_BYTES
        if network.trace is not None:
            network.trace.delivered(
                network.clock.current_time(),
                self.other.host.number,
                self.host.number,
                kind,
                stream_id,
                payload,
            )
        match kind:
            case FrameType.DATA:
                self._deliver_data(stream_id, payload)
            case FrameType.OPEN:
                self._answer(stream_id, ProtocolName(str(payload, "utf-8")))
            case FrameType.AGREED:
                if stream := self.streams.get(stream_id):
                    stream.agree()
            case FrameType.REFUSED:
                if stream := self.streams.get(stream_id):
                    stream.refuse("the other side does not speak this protocol")
            case FrameType.CREDIT:
                if stream := self.streams.get(stream_id):
                    stream.add_credit(int.from_bytes(payload, "big"))
            case FrameType.EOF:
                if stream := self.streams.get(stream_id):
                    stream.deliver_eof()
            case FrameType.RESET:
                if stream := self.streams.pop(stream_id, None):
                    stream.mark_broken("the peer reset the stream")
            case FrameType.CLOSE:
                self.abort("the peer closed the connection", broken=False)
            case FrameType.BREAK:
                self.abort("the connection broke")

    def _deliver_data(self, stream_id: int, payload: Data) -> None:
        self._network.messages += 1
        stream = self.streams.get(stream_id)
        if stream is None:
            self.send_frame(FrameType.RESET, stream_id, long=True)
        elif stream.accept_bytes(len(payload)):
            stream.deliver(payload)
        else:
            self.close("the peer sent past its receive window", broken=True)

    def open_stream(self, protocol: ProtocolName) -> FlowStream:
        stream = self._new_stream(next(self._ids))
        stream.propose()
        self.send_frame(FrameType.OPEN, stream.stream_id, protocol.encode())
        return stream

    def _answer(self, stream_id: int, protocol: ProtocolName) -> None:
        protocols = self.host.protocols
        if not protocols.serves(protocol):
            self.send_frame(FrameType.REFUSED, stream_id)
        elif not protocols.admit(self.peer):
            self.send_frame(FrameType.RESET, stream_id)
        else:
            self.send_frame(FrameType.AGREED, stream_id)
            protocols.answer_agreed(self.peer, self._new_stream(stream_id), protocol)

    def _new_stream(self, stream_id: int) -> FlowStream:
        limits = self._network.limits
        stream = self.streams[stream_id] = FlowStream(
            self,
            stream_id,
            credit=limits.receive_window_bytes,
            window_bytes=limits.receive_window_bytes,
            timeout_s=limits.stream_timeout_s,
        )
        return stream

    def close(self, reason: str, *, broken: bool = False) -> None:
        """Close the connection. The remote endpoint finds out after all earlier frames have arrived.

        ``broken`` marks an abnormal close: the process died or the peer violated the protocol.
        """
        self.send_frame(FrameType.BREAK if broken else FrameType.CLOSE, 0, long=True)
        self.abort(reason, broken=False)

    def abort(self, reason: str, *, broken: bool = True) -> None:
        """End the connection locally, without notifying the remote endpoint."""
        if self.closed:
            return
        self.closed = True
        for stream in self.streams.values():
            stream.mark_broken(reason)
        self.streams.clear()
        self._uplink_waiters.unpark_all()
        self.host.forget(self, reason, broken=broken)

    # --- FrameSink --------------------------------------------------------------------------------------------

    def sendable(self, *, long: bool) -> bool:
        """Return whether the uplink queue can take another data frame. A relay buffers one stream's window."""
        is_relay_full = long and self._bytes_at_relay >= self._network.limits.receive_window_bytes
        is_queue_full = long and self._unsent_long_bytes >= QUEUED_BYTES
        return self._unsent[long] < DATA_FRAMES_QUEUED and not (is_queue_full or is_relay_full)

    async def wait_sendable(self, *, long: bool) -> None:
        """Wait for space in the uplink queue, as for a socket buffer. Streams take turns."""
        while not self.sendable(long=long) and not self.closed:
            await self._uplink_waiters.park()

    def send_data(self, stream: FlowStream, payload: memoryview) -> None:
        """Send data. The receiver closes the connection if the data exceeds its window."""
        needs_copy = len(payload) <= FRAME_PAYLOAD_BYTES or not isinstance(payload.obj, bytes)
        self.send_frame(
            FrameType.DATA, stream.stream_id, bytes(payload) if needs_copy else payload, stream.is_long
        )
        if self._network.enlarges_frames:
            stream.frame_bytes = self._frame_bytes()

    def _frame_bytes(self) -> int:
        """Return the size of a stream's next frame, which follows the current bandwidth."""
        if self.circuit is not None:
            return FRAME_PAYLOAD_BYTES
        links = (self.host.access_links.up, self.link, self.other.host.access_links.down)
        fitting = FRAME_S_MAX * min(link.bytes_per_s for link in links)
        return max(FRAME_PAYLOAD_BYTES, int(min(fitting, FRAME_BYTES_MAX)))

    def send_credit(self, stream: FlowStream, count: int) -> None:
        self.send_frame(FrameType.CREDIT, stream.stream_id, count.to_bytes(8, "big"))

    def send_eof(self, stream: FlowStream) -> None:
        self.send_frame(FrameType.EOF, stream.stream_id, long=stream.is_long)

    def send_reset(self, stream: FlowStream) -> None:
        self.send_frame(FrameType.RESET, stream.stream_id, long=stream.is_long)

    def forget(self, stream: FlowStream) -> None:
        self.streams.pop(stream.stream_id, None)
