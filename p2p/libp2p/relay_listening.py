"""Listening through a relay that was named by hand, as ``RELAY'S ADDRESS/p2p/RELAY/p2p-circuit``.

Owns the connection to it and the reservation there, for as long as the node lives: what is lost is asked for again.
Relays that a node finds by itself are handled by ``gossip.discovery.reachability`` and ``public_relays``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

import trio

from gossamer.common.errors import AddressError, GossamerError
from gossamer.p2p.libp2p.relay.client import split_circuit
from gossamer.p2p.libp2p.relay_access import RelayAccess
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.transport import PeerRecord

AGAIN_S, AGAIN_S_MAX = 2.0, 300.0
"""Until a relay that cannot be had is asked again; twice as long after each time in a row."""

_log = logging.getLogger(__name__)


def named_relay(address: str) -> PeerRecord | None:
    """The relay through which ``address`` leads; None where it names a socket. Raises AddressError."""
    if (circuit := split_circuit(address)) is None:
        return None
    relay_address, relay = circuit
    host_and_port(relay_address)
    try:
        id_bytes(relay)
    except ValueError as error:
        raise AddressError(
            f"{address!r} names no relay",
            why="a relay is only believed when it proves the id it was named by",
            fix="write for example /ip4/192.0.2.7/tcp/4001/p2p/12D3Koo.../p2p-circuit",
        ) from error
    return PeerRecord(relay, (relay_address,))


async def listen_through(
    access: RelayAccess, relay: PeerRecord, address: str, tell: Callable[[str, bool], None]
) -> None:
    """Be reachable at ``address`` until cancelled; ``tell(address, reachable)`` says whenever that changes."""
    pause_s = AGAIN_S
    while True:
        began_s = trio.current_time()
        try:
            transport = await access.connect(relay)
            await transport.hold_reservation(relay.peer, partial(tell, address, True))
        except (GossamerError, OSError) as error:
            _log.warning("not reachable through the relay %s for now: %s", relay.peer, error)
        finally:
            tell(address, False)
        lasted = trio.current_time() - began_s > AGAIN_S_MAX
        pause_s = AGAIN_S if lasted else min(2 * pause_s, AGAIN_S_MAX)
        await trio.sleep(pause_s)
