"""Probe dials check whether a peer answers at an address. Probing our own id detects a copied identity key."""

import contextlib

import trio

from gossamer.common.errors import GossamerError, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.libp2p.mux.negotiation import YAMUX_PROTOCOL
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.transport import PeerId


class ProbeDialler:
    def __init__(
        self, own: PeerId, handshake: NoiseHandshake, gater: ConnectionGater, *, limits: Limits, meter: Meter
    ) -> None:
        self.own = own
        self._handshake = handshake
        self._gater = gater
        self._limits = limits
        self._meter = meter
        self._self_probes = 0  # Probes for our own id that are in progress.
        self._reached_self = False

    async def answers_at(self, peer: PeerId, address: str) -> None:
        host, port = host_and_port(address)
        probe = self._probe_own_id if peer == self.own else self._handshake.dial
        try:
            with trio.fail_after(self._limits.dial_timeout_s):
                socket = MeteredStream(await trio.open_tcp_stream(host, port), self._meter)
                try:
                    await probe(socket, peer)
                finally:
                    await trio.aclose_forcefully(socket)
        except (OSError, GossamerError, trio.TooSlowError) as error:
            raise PeerUnreachable(f"{address}: {str(error) or 'no answer in time'}") from error

    async def _probe_own_id(self, socket: trio.abc.Stream, own: PeerId) -> None:
        """Probe for our own id. Raises PeerUnreachable if this process itself answered."""
        self._self_probes += 1
        self._reached_self = False
        try:
            secure = await self._handshake.dial(socket, own)
            # The listener replies or disconnects only after it has learned our id, so wait for that.
            with contextlib.suppress(GossamerError):
                await multistream.select(secure, YAMUX_PROTOCOL)
        finally:
            self._self_probes -= 1
        if self._reached_self:
            raise PeerUnreachable("that is this node itself")

    def handle_own_key(self, origin: str) -> None:
        """Handle an inbound connection with our own key: either our own probe, or a copy of this node."""
        if self._self_probes:
            self._reached_self = True
        else:
            self._gater.refuse(
                "own-key",
                f"a peer at {origin} has this node's own key; its home was probably copied from this one",
            )
