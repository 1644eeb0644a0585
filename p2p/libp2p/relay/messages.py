"""The messages of circuit relay v2 (https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md).

The protobuf types come from py-libp2p. Its framing is not used: it omits the length prefix that the
specification requires, so it does not interoperate with other implementations.
"""

from __future__ import annotations

from typing import Any, TypeVar

import base58
import trio
from google.protobuf.message import Message
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Limit, Reservation, Status, StopMessage
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch

from gossamer.common.errors import MalformedMessage
from gossamer.p2p.identity.keys import public_key_of
from gossamer.p2p.libp2p.protocols import delimited
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.transport import PeerId, ProtocolName

HOP_PROTOCOL = ProtocolName("/libp2p/circuit/relay/0.2.0/hop")
STOP_PROTOCOL = ProtocolName("/libp2p/circuit/relay/0.2.0/stop")
MESSAGE_BYTES_MAX = 4096

M = TypeVar("M", bound=Message)

__all__ = [
    "HOP_PROTOCOL",
    "STOP_PROTOCOL",
    "HolePunch",
    "HopMessage",
    "Limit",
    "Reservation",
    "Status",
    "StopMessage",
    "peer_id_bytes",
    "peer_in_message",
    "receive",
    "send",
    "status_name",
]


async def receive(stream: trio.abc.ReceiveStream, kind: type[M]) -> M:
    """Receive one message without reading past its end. Raises MalformedMessage or StreamBroken."""
    return await delimited.receive(stream, kind, bytes_max=MESSAGE_BYTES_MAX)


def peer_id_bytes(peer: PeerId) -> bytes:
    """Return the binary form of a peer id."""
    return bytes(base58.b58decode(peer))


def peer_in_message(message: Any) -> PeerId:
    """Return the peer in a HopMessage or StopMessage. Raises MalformedMessage."""
    peer = PeerId(base58.b58encode(message.peer.id).decode())
    try:
        public_key_of(peer)
    except ValueError as error:
        raise MalformedMessage("a relay message without a valid peer id") from error
    return peer


def status_name(status: int) -> str:
    """Return a readable name for a status code, such as ``no reservation``."""
    name: str = Status.Name(status) if status in Status.values() else f"status {status}"
    return name.replace("_", " ").lower()
