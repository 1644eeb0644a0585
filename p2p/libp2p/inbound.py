"""Connections that others make: from their first byte until they are registered, or refused.

Owns how many handshakes run at once, and what is said of those that fail. Whom to let in is ``connection_gater``'s to
decide, and who gives way in a crowd ``connections``'s.
"""

from __future__ import annotations

import logging
from collections import Counter

import trio

from gossamer.common.errors import GossamerError, SwarmKeyMismatch
from gossamer.common.limits import Limits
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.libp2p.circuit_limits import allowance_of
from gossamer.p2p.libp2p.connections import Connection, Connections
from gossamer.p2p.libp2p.mux.negotiation import agreed_on_multiplexer
from gossamer.p2p.libp2p.probe_dials import Looks
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.transport import PeerId


class Inbound:
    """Those of one transport."""

    def __init__(
        self,
        connections: Connections,
        handshake: NoiseHandshake,
        gater: ConnectionGater,
        *,
        limits: Limits,
        meter: Meter,
        looks: Looks,
    ) -> None:
        self._connections = connections
        self._handshake = handshake
        self._gater = gater
        self._limits = limits
        self._meter = meter
        self._looks = looks
        self._handshakes: Counter[str] = Counter()
        """By address, or relay."""

    async def accept(self, socket: trio.SocketStream) -> None:
        """Take one inbound connection from its first byte to its end."""
        if (seen_at := other_end(socket)) is None:
            return
        link = await self.admit(MeteredStream(socket, self._meter), seen_at[0], seen_at=seen_at, relay=None)
        if link is not None:
            await self._connections.run(link)

    async def admit(
        self,
        stream: trio.abc.Stream,
        origin: str,
        *,
        seen_at: tuple[str, int] | None,
        relay: PeerId | None,
        expected: PeerId | None = None,
    ) -> Connection | None:
        """A connection that has to be run, or None where it is refused.

        ``origin``: where it came from, for people; ``expected``: whoever must be at its other end.
        """
        host = seen_at[0] if seen_at is not None else None
        counted = host or str(relay)
        if (
            self._handshakes.total() >= self._limits.handshakes_max
            or self._handshakes[counted] >= self._limits.handshakes_per_address_max
        ):
            return None
        self._handshakes[counted] += 1
        try:
            with trio.fail_after(self._limits.dial_timeout_s):
                carrier, peer = await self._handshake.answer(stream)
                if peer == self._looks.own:
                    self._looks.meet_own_key(origin)
                    return None
                if not self._gater.allows(peer):
                    self._gater.refuse(
                        "not-allowed", f"{peer}, who dialled from {origin}, is not on the allow-list"
                    )
                    return None
                if expected not in (None, peer):
                    self._gater.tell(logging.WARNING, "circuit", f"{origin} is {peer}: hung up")
                    return None
                if not await agreed_on_multiplexer(carrier):
                    return None
        except SwarmKeyMismatch as error:
            self._gater.refuse(
                "swarm-key",
                f"refused who dialled from {origin}: {error}; if it is to be let in, give it a new invite:"
                " gossamer invite",
            )
            return None
        except (OSError, GossamerError, trio.TooSlowError) as error:
            self._gater.tell(
                logging.INFO, "handshake", f"none with {origin}: {str(error) or type(error).__name__}"
            )
            return None
        finally:
            self._handshakes[counted] -= 1
            self._handshakes += Counter()  # drops the zeros
        if not self._connections.make_room_for(peer, host, relay):
            return None
        return self._connections.register(
            peer,
            carrier,
            initiator=False,
            dialled=None,
            seen_at=seen_at,
            relay=relay,
            allowance=allowance_of(stream),
        )


def other_end(socket: trio.SocketStream) -> tuple[str, int] | None:
    """The IP address and port at the other end; None where it is gone already."""
    try:
        host, port = socket.socket.getpeername()[:2]
        return str(host), int(port)
    except OSError:
        return None
