"""A stand-in for a public libp2p node on loopback: it relays with kubo's default limits and is not a Gossamer node."""

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

import trio
from libp2p.crypto import rsa
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.id import ID

from gossamer.common.limits import Limits
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.libp2p.protocols.identify import IDENTIFY_PROTOCOL
from gossamer.p2p.libp2p.transport import Libp2pTransport
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.p2p.libp2p.kad_nodes import KadNode
from tests.p2p.libp2p.relay.relayed_hosts import FAST, open_host

LIMITS = Limits(relay_circuit_bytes_max=128 << 10, relay_circuit_s_max=120.0)


class PublicRelay:
    """``observed_host`` is the IP address at which it claims to see its peers."""

    def __init__(self, transport: Libp2pTransport, *, rsa_key: bool) -> None:
        self.transport = transport
        self.record = transport.local
        self.dht = KadNode(transport, [])
        self.observed_host = "127.0.0.1"
        if rsa_key:
            keys = rsa.create_new_key_pair()
            peer = ID.from_pubkey(keys.public_key)
            transport._handshake._keys = (peer, keys.private_key, transport._handshake._keys[2])
            self.record = replace(self.record, peer=PeerId(peer.to_base58()))
        self.circuit = circuit_address(self.record.addresses[0], self.record.peer)
        transport._protocols._handlers[IDENTIFY_PROTOCOL] = self._identify
        transport.offer_relay(True)

    def circuit_to(self, host: Libp2pTransport) -> PeerInfo:
        """Return the address of ``host`` through this relay only."""
        return PeerInfo(host.local.peer, (self.circuit,))

    async def shut_down(self) -> None:
        """Drop all peers and refuse new ones."""
        self.transport._gater._allowed = frozenset({self.record.peer})
        await self.transport._connections.close("gone")

    async def _identify(self, peer: PeerId, stream: FlowStream) -> None:
        _, port = self.transport._connections.seen_at(peer)
        answer = Identify(
            agent_version="kubo",
            protocols=self.transport._protocols.served(),
            observed_addr=pack_address(f"/ip4/{self.observed_host}/tcp/{port}"),
        )
        await send(stream, answer)
        await stream.receive_some(1)


@contextlib.asynccontextmanager
async def open_public_relay(*, rsa_key: bool = False) -> AsyncIterator[PublicRelay]:
    async with open_host(limits=LIMITS, terms=FAST) as transport:
        yield PublicRelay(transport, rsa_key=rsa_key)


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until ``condition()`` is true; only a hang takes as long as the deadline."""
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.01)
