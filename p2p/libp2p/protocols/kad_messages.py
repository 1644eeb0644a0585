"""Client requests to libp2p's public DHT (https://github.com/libp2p/specs/blob/master/kad-dht/README.md).

Replies are truncated to fixed numbers of peers and addresses. They are untrusted: the caller decides what to dial.
"""

import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import trio
from libp2p.kad_dht.pb.kademlia_pb2 import Message

from gossamer.common.errors import CallTimeout, StreamBroken
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address, unpack_addresses
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.security.foreign_keys import SHA2_256, id_bytes, is_id, peer_from_bytes
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName, Transport

KAD_PROTOCOL = ProtocolName("/ipfs/kad/1.0.0")
ANSWER_BYTES_MAX = 256 << 10
CLOSER_MAX = 20
"""The bucket size: an honest node returns no more closer peers than this."""
PROVIDERS_MAX = 256
ADDRESSES_MAX = 16
"""Maximum number of addresses per peer. Entries beyond these limits are ignored."""
CALL_TIMEOUT_S = 8.0


@dataclass(frozen=True, slots=True)
class ProvidersReply:
    """A GET_PROVIDERS reply. The addresses are multiaddrs of any transport."""

    providers: list[PeerInfo]
    closer: list[PeerInfo]


def content_key(content: bytes) -> bytes:
    """Return the DHT key for ``content``: its SHA-256 multihash."""
    return SHA2_256 + hashlib.sha256(content).digest()


def point_of_key(key: bytes) -> bytes:
    """Return the position of ``key`` in the Kademlia keyspace."""
    return hashlib.sha256(key).digest()


def point_of_peer(peer: PeerId) -> bytes:
    return point_of_key(id_bytes(peer))


async def get_providers(transport: Transport, peer: PeerId, key: bytes) -> ProvidersReply:
    """Ask a connected node for providers of ``key`` and closer peers. Raises TransportError or MalformedMessage."""
    answer = await _call(transport, peer, Message(type=Message.GET_PROVIDERS, key=key), _receive_reply)
    return ProvidersReply(
        _parse_peers(answer.providerPeers, PROVIDERS_MAX), _parse_peers(answer.closerPeers, CLOSER_MAX)
    )


async def add_provider(transport: Transport, peer: PeerId, key: bytes, own: PeerInfo) -> None:
    """Store a provider record for ``key`` at a connected node. ``own`` is this node. Raises TransportError."""
    message = Message(type=Message.ADD_PROVIDER, key=key)
    message.providerPeers.add(id=id_bytes(own.peer), addrs=map(pack_address, own.addresses))
    await _call(transport, peer, message, _wait_closed)


async def _receive_reply(stream: FlowStream) -> Any:
    return await receive(stream, Message, bytes_max=ANSWER_BYTES_MAX)


async def _wait_closed(stream: FlowStream) -> None:
    """Wait for the stream to end in any way. ADD_PROVIDER has no reply, so this is the only sign that it was read."""
    await stream.wait_agreed()
    with contextlib.suppress(trio.BrokenResourceError):
        await stream.receive_some(1)


async def _call(
    transport: Transport, peer: PeerId, request: Any, receive_reply: Callable[[FlowStream], Awaitable[Any]]
) -> Any:
    with trio.move_on_after(CALL_TIMEOUT_S):
        stream = await transport.open_stream(peer, KAD_PROTOCOL)
        try:
            await send(stream, request)
            await stream.send_eof()
            return await receive_reply(stream)
        except trio.BrokenResourceError as error:
            raise StreamBroken(f"{peer} closed the stream: {error}") from error
        finally:
            stream.close()
    raise CallTimeout(f"{peer} did not answer within {CALL_TIMEOUT_S:g} s")


def _parse_peers(peers: Iterable[Any], count: int) -> list[PeerInfo]:
    return [
        PeerInfo(peer_from_bytes(entry.id), unpack_addresses(entry.addrs, ADDRESSES_MAX))
        for entry in list(peers)[:count]
        if is_id(entry.id)
    ]
