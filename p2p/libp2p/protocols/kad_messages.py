"""Questions to nodes of libp2p's public hash table, one call each: ``/ipfs/kad/1.0.0``.

Owns the messages (https://github.com/libp2p/specs/blob/master/kad-dht/README.md) and how many peers and addresses of an
answer are looked at. Never answers such questions. What is named may be anybody and anywhere: whom to believe and to
dial is the caller's to decide.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import trio
from libp2p.kad_dht.pb.kademlia_pb2 import Message

from gossamer.common.errors import CallTimeout, StreamBroken
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.protocols.binary_addresses import packed, unpacked
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.security.foreign_keys import SHA2_256, id_bytes, is_id, peer_named
from gossamer.p2p.transport import PeerId, PeerRecord, ProtocolName, Transport

KAD_PROTOCOL = ProtocolName("/ipfs/kad/1.0.0")
ANSWER_BYTES_MAX = 256 << 10
CLOSER_MAX = 20
"""As many as an honest node names."""
PROVIDERS_MAX = 256
ADDRESSES_MAX = 16
"""Of one peer; what is named beyond any of these is left out."""
CALL_TIMEOUT_S = 8.0


@dataclass(frozen=True, slots=True)
class Named:
    """Whom one node names; addresses are multiaddrs of any kind."""

    providers: list[PeerRecord]
    closer: list[PeerRecord]


def content_key(content: bytes) -> bytes:
    """Under which key providers of ``content`` are kept: its hash, in the form that names the kind of hash."""
    return SHA2_256 + hashlib.sha256(content).digest()


def point_of_key(key: bytes) -> bytes:
    """Where ``key`` is among the nodes of the table."""
    return hashlib.sha256(key).digest()


def point_of_peer(peer: PeerId) -> bytes:
    """Where ``peer`` is among them."""
    return hashlib.sha256(id_bytes(peer)).digest()


async def ask_providers(transport: Transport, peer: PeerId, key: bytes) -> Named:
    """Who provides ``key``, and who may know better, as a connected node says.

    Raises TransportError or MalformedMessage.
    """
    answer = await _call(transport, peer, Message(type=Message.GET_PROVIDERS, key=key), _answer)
    return Named(_named(answer.providerPeers, PROVIDERS_MAX), _named(answer.closerPeers, CLOSER_MAX))


async def tell_provider(transport: Transport, peer: PeerId, key: bytes, own: PeerRecord) -> None:
    """Have a connected node know that ``own``, which is us, provides ``key``. Raises TransportError."""
    message = Message(type=Message.ADD_PROVIDER, key=key)
    message.providerPeers.add(id=id_bytes(own.peer), addrs=map(packed, own.addresses))
    await _call(transport, peer, message, _end)


async def _answer(stream: FlowStream) -> Any:
    return await receive(stream, Message, bytes_max=ANSWER_BYTES_MAX)


async def _end(stream: FlowStream) -> None:
    """No answer is foreseen to some messages: they were read once the stream ends, in whatever way."""
    await stream.wait_agreed()
    with contextlib.suppress(trio.BrokenResourceError):
        await stream.receive_some(1)


async def _call(
    transport: Transport, peer: PeerId, request: Any, hear: Callable[[FlowStream], Awaitable[Any]]
) -> Any:
    with trio.move_on_after(CALL_TIMEOUT_S):
        stream = await transport.open_stream(peer, KAD_PROTOCOL)
        try:
            await send(stream, request)
            await stream.send_eof()
            return await hear(stream)
        except trio.BrokenResourceError as error:
            raise StreamBroken(f"{peer} has hung up: {error}") from error
        finally:
            stream.close()
    raise CallTimeout(f"{peer} did not answer within {CALL_TIMEOUT_S:g} s")


def _named(peers: Iterable[Any], count: int) -> list[PeerRecord]:
    return [
        PeerRecord(peer_named(each.id), unpacked(each.addrs, ADDRESSES_MAX))
        for each in list(peers)[:count]
        if is_id(each.id)
    ]
