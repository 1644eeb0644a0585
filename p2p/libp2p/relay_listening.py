"""Listen through a manually configured relay (``ADDRESS/p2p/RELAY/p2p-circuit``), reconnecting with backoff."""

import logging
from collections.abc import Callable
from functools import partial

import trio

from gossamer.common.errors import AddressError, GossamerError
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.libp2p.relay_access import RelayAccess
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.transport import PeerInfo

RETRY_S, RETRY_S_MAX = 2.0, 30.0

_log = logging.getLogger(__name__)


def parse_relay(address: str) -> PeerInfo | None:
    """Return the relay in a circuit address, or None for a direct address. Raises AddressError."""
    if (circuit := split_circuit(address)) is None:
        return None
    relay_address, relay = circuit
    host_and_port(relay_address)
    try:
        id_bytes(relay)
    except ValueError as error:
        raise AddressError(
            f"{address!r} names no relay",
            why="a relay is authenticated by the peer id in its address",
            fix="write for example /ip4/192.0.2.7/tcp/4001/p2p/12D3Koo.../p2p-circuit",
        ) from error
    return PeerInfo(relay, (relay_address,))


async def listen_through(
    access: RelayAccess, relay: PeerInfo, address: str, on_change: Callable[[str, bool], None]
) -> None:
    """Hold a reservation at ``relay`` until cancelled. Calls ``on_change(address, reachable)`` on every change."""
    pause_s = RETRY_S
    while True:
        began_s = trio.current_time()
        try:
            transport = await access.connect(relay)
            await transport.hold_reservation(relay.peer, partial(on_change, address, True))
        except (GossamerError, OSError) as error:
            is_news = pause_s < RETRY_S_MAX or trio.current_time() - began_s > RETRY_S_MAX
            _log.log(
                logging.WARNING if is_news else logging.DEBUG,
                "not reachable through the relay %s for now: %s",
                relay.peer,
                error,
            )
        finally:
            on_change(address, False)
        was_stable = trio.current_time() - began_s > RETRY_S_MAX
        pause_s = RETRY_S if was_stable else min(2 * pause_s, RETRY_S_MAX)
        await trio.sleep(pause_s)
