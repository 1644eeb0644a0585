"""Hosts on loopback that reach each other through a relay."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import Limits
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.relay.server import RelayConfig
from gossamer.p2p.libp2p.transport import Libp2pTransport, open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName

ECHO = ProtocolName("/test/echo/1")
LIMITS = Limits(dial_timeout_s=2.0, stream_timeout_s=2.0, peer_silence_s=4.0)
FAST = RelayConfig(bytes_per_s_max=1e9, wall_time_s=lambda: 1_700_000_000.0)


async def echo(_: PeerId, stream: trio.abc.HalfCloseableStream) -> None:
    while data := await stream.receive_some():
        await stream.send_all(data)
    await stream.send_eof()


async def ask_echo(near: Libp2pTransport, far: PeerId, data: bytes) -> bytes:
    async with await near.open_stream(far, ECHO) as stream, trio.open_nursery() as nursery:

        async def send_data() -> None:
            await stream.send_all(data)
            await stream.send_eof()

        nursery.start_soon(send_data)
        return b"".join([part async for part in stream])


@contextlib.asynccontextmanager
async def open_host(
    *,
    listens: bool = True,
    through: Sequence[str] = (),
    limits: Limits = LIMITS,
    terms: RelayConfig | None = None,
    **more: Any,
) -> AsyncIterator[Libp2pTransport]:
    listen = ["/ip4/127.0.0.1/tcp/0", *through] if listens else through
    async with open_libp2p(
        Identity.generate(), listen=listen, limits=limits, relay_config=terms, **more
    ) as transport:
        transport.serve(ECHO, echo)
        yield transport


class RelayedPair:
    """A relay, a host that is reachable only through it, and a host that dials it."""

    def __init__(self, relay: Libp2pTransport, hidden: Libp2pTransport, dialler: Libp2pTransport) -> None:
        self.relay, self.hidden, self.dialler = relay, hidden, dialler

    @property
    def circuit(self) -> PeerInfo:
        """The circuit address of the hidden host."""
        address = circuit_address(self.relay.local.addresses[0], self.relay.local.peer)
        return PeerInfo(self.hidden.local.peer, (address,))


@contextlib.asynccontextmanager
async def open_relayed_pair(
    *, limits: Limits = LIMITS, terms: RelayConfig = FAST, reserve: bool = True, **more: Any
) -> AsyncIterator[RelayedPair]:
    async with (
        open_host(limits=limits, terms=terms, **more) as relay,
        open_host(listens=False, limits=limits, terms=terms, **more) as hidden,
        open_host(limits=limits, **more) as dialler,
        open_service_nursery() as nursery,
    ):
        relay.offer_relay(True)
        await hidden.connect(relay.local)
        if reserve:
            held = trio.Event()
            nursery.start_soon(hidden.hold_reservation, relay.local.peer, held.set)
            with trio.fail_after(2):
                await held.wait()
        yield RelayedPair(relay, hidden, dialler)
