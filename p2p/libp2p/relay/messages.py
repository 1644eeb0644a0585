"""The messages of circuit relay v2, as the specification has them.

Owns how long they may be, and how peers are named in them
(https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md). The message types are the library's; its own relay
reads what came with one read of the stream, without a length, and so does not speak with others. Never decides
anything: ``p2p.libp2p.relay.server`` answers, ``p2p.libp2p.relay.client`` asks.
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
    "named_peer",
    "naming",
    "receive",
    "send",
    "status_name",
]


async def receive(stream: trio.abc.ReceiveStream, kind: type[M]) -> M:
    """The next message, and not a byte of what follows it. Raises MalformedMessage or StreamBroken."""
    return await delimited.receive(stream, kind, bytes_max=MESSAGE_BYTES_MAX)


def naming(peer: PeerId) -> bytes:
    """``peer`` as messages name it: the bytes that its text encodes."""
    return bytes(base58.b58decode(peer))


def named_peer(message: Any) -> PeerId:
    """Whom a HopMessage or a StopMessage names. Raises MalformedMessage."""
    peer = PeerId(base58.b58encode(message.peer.id).decode())
    try:
        public_key_of(peer)
    except ValueError as error:
        raise MalformedMessage("a message of a relay that names no peer") from error
    return peer


def status_name(status: int) -> str:
    """For people: ``no reservation``."""
    name: str = Status.Name(status) if status in Status.values() else f"status {status}"
    return name.replace("_", " ").lower()
