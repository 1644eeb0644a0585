"""Minimal ``/ipfs/kad/1.0.0`` DHT servers on loopback."""

import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any

import trio
from libp2p.kad_dht.pb.kademlia_pb2 import Message

from gossamer.gossip.discovery.dht.routing_table import distance
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.protocols.kad_messages import (
    ANSWER_BYTES_MAX,
    KAD_PROTOCOL,
    point_of_key,
    point_of_peer,
)
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes, peer_from_bytes
from gossamer.p2p.libp2p.transport import Libp2pTransport, open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo

CLOSER = 20


class KadNode:
    """A DHT server whose routing table is ``others``."""

    def __init__(self, transport: Libp2pTransport, others: list[PeerInfo]) -> None:
        self.transport = transport
        self.held: dict[bytes, dict[PeerId, Any]] = defaultdict(dict)
        self.identified: list[tuple[str, ...]] = []
        """The addresses in the identify answer of the sender of each provider record."""
        self._others = others
        transport.serve(KAD_PROTOCOL, self._answer)

    @property
    def address(self) -> str:
        """The node's multiaddr, including its peer id."""
        return f"{self.transport.local.addresses[0]}/p2p/{self.transport.local.peer}"

    async def _answer(self, peer: PeerId, stream: FlowStream) -> None:
        request = await receive(stream, Message, bytes_max=ANSWER_BYTES_MAX)
        if request.type == Message.ADD_PROVIDER:
            self.identified.append((await self.transport.identify.ask(peer)).listen_addresses)
            for provider in request.providerPeers:
                if peer_from_bytes(provider.id) == peer:
                    self.held[request.key][peer] = provider
            return
        answer = Message(type=request.type, key=request.key)
        answer.providerPeers.extend(self.held[request.key].values())
        point = point_of_key(request.key)
        self._others.sort(key=lambda record: distance(point_of_peer(record.peer), point))
        for record in self._others[:CLOSER]:
            answer.closerPeers.add(id=id_bytes(record.peer), addrs=map(pack_address, record.addresses))
        await send(stream, answer)


@contextlib.asynccontextmanager
async def open_nodes(count: int) -> AsyncIterator[list[KadNode]]:
    """Start ``count`` DHT servers that know each other."""
    async with contextlib.AsyncExitStack() as stack:
        others: list[PeerInfo] = []
        nodes = []
        for _ in range(count):
            opened = open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"])
            nodes.append(KadNode(await stack.enter_async_context(opened), others))
        others += [node.transport.local for node in nodes]
        yield nodes


async def make_unresponsive(nodes: list[KadNode]) -> None:
    """Make ``nodes`` unresponsive: they still accept connections, but never answer a request."""
    for node in nodes:
        node.transport._protocols._handlers[KAD_PROTOCOL] = _silent
        await node.transport.aclose()


async def _silent(peer: PeerId, stream: FlowStream) -> None:
    await trio.sleep_forever()
