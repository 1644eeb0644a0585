"""Upgrade inbound connections: limit concurrent handshakes, apply the gater, and log failures."""

import logging
from collections import Counter

import trio

from gossamer.common.errors import GossamerError, SwarmKeyMismatch
from gossamer.common.limits import Limits
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.libp2p.circuit_limits import budget_of
from gossamer.p2p.libp2p.connections import Connection, ConnectionTable
from gossamer.p2p.libp2p.mux.negotiation import accept_multiplexer
from gossamer.p2p.libp2p.probe_dials import ProbeDialler
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.transport import PeerId


class InboundUpgrader:
    def __init__(
        self,
        connections: ConnectionTable,
        handshake: NoiseHandshake,
        gater: ConnectionGater,
        *,
        limits: Limits,
        meter: Meter,
        prober: ProbeDialler,
    ) -> None:
        self._connections = connections
        self._handshake = handshake
        self._gater = gater
        self._limits = limits
        self._meter = meter
        self._prober = prober
        self._handshakes: Counter[str] = Counter()
        """Handshakes in progress, by IP address or relay."""

    async def accept(self, socket: trio.SocketStream) -> None:
        if (seen_at := remote_endpoint(socket)) is None:
            return
        stream = MeteredStream(socket, self._meter)
        if (connection := await self.admit(stream, seen_at[0], seen_at=seen_at, relay=None)) is not None:
            await self._connections.run(connection)

    async def admit(
        self,
        stream: trio.abc.Stream,
        origin: str,
        *,
        seen_at: tuple[str, int] | None,
        relay: PeerId | None,
        expected: PeerId | None = None,
    ) -> Connection | None:
        """Perform the handshake and return a connection for the caller to run, or None if it is refused.

        ``origin`` describes the source in log messages. If ``expected`` is set, the remote peer must have that id.
        """
        host = seen_at[0] if seen_at is not None else None
        source = host or str(relay)
        if (
            self._handshakes.total() >= self._limits.handshakes_max
            or self._handshakes[source] >= self._limits.handshakes_per_address_max
        ):
            return None
        self._handshakes[source] += 1
        try:
            with trio.fail_after(self._limits.dial_timeout_s):
                secure, peer = await self._handshake.answer(stream, self._gater.allows)
                if peer == self._prober.own:
                    self._prober.handle_own_key(origin)
                    return None
                if not self._gater.allows(peer):
                    self._gater.refuse("not-allowed", f"{peer} at {origin} is not on the allow-list")
                    return None
                if expected not in (None, peer):
                    self._gater.log_throttled(
                        logging.WARNING, "circuit", f"expected {origin} but found {peer}; disconnected"
                    )
                    return None
                if not await accept_multiplexer(secure):
                    return None
        except SwarmKeyMismatch as error:
            self._gater.refuse(
                "swarm-key",
                f"refused a connection from {origin}, before it could give its name: {error}; to admit it, send"
                " it a new invite: gossamer invite",
            )
            return None
        except (OSError, GossamerError, trio.TooSlowError) as error:
            self._gater.log_throttled(
                logging.INFO, "handshake", f"failed with {origin}: {str(error) or type(error).__name__}"
            )
            return None
        finally:
            self._handshakes[source] -= 1
            self._handshakes += Counter()  # drops the zeros
        if not self._connections.claim_inbound_slot(peer, host, relay):
            return None
        return self._connections.register(
            peer,
            secure,
            initiator=False,
            dialled=None,
            seen_at=seen_at,
            relay=relay,
            budget=budget_of(stream),
        )


def remote_endpoint(socket: trio.SocketStream) -> tuple[str, int] | None:
    """Return the remote IP address and port, or None if the socket is already disconnected."""
    try:
        host, port = socket.socket.getpeername()[:2]
        return str(host), int(port)
    except OSError:
        return None
