"""The messages of circuit relay v2 (https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md).

The protobuf types come from py-libp2p. Its framing is not used: it omits the length prefix that the
specification requires, so it does not interoperate with other implementations.
"""

from typing import Any

import trio
from google.protobuf.message import Message
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Limit, Reservation, Status, StopMessage
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch

from gossamer.common.errors import MalformedMessage
from gossamer.p2p.identity.keys import is_peer_id
from gossamer.p2p.libp2p.protocols import delimited
from gossamer.p2p.libp2p.security.foreign_keys import peer_from_bytes
from gossamer.p2p.transport import PeerId, ProtocolName

HOP_PROTOCOL = ProtocolName("/libp2p/circuit/relay/0.2.0/hop")
STOP_PROTOCOL = ProtocolName("/libp2p/circuit/relay/0.2.0/stop")
MESSAGE_BYTES_MAX = 4096


__all__ = ["HolePunch", "HopMessage", "Limit", "Reservation", "Status", "StopMessage"]


async def receive[M: Message](stream: trio.abc.ReceiveStream, kind: type[M]) -> M:
    return await delimited.receive(stream, kind, bytes_max=MESSAGE_BYTES_MAX)


def peer_in_message(message: Any) -> PeerId:
    """Return the peer in a HopMessage or StopMessage. Raises MalformedMessage."""
    peer = peer_from_bytes(message.peer.id)
    if not is_peer_id(peer):
        raise MalformedMessage("a relay message without a valid peer id")
    return peer


def status_name(status: int) -> str:
    name: str = Status.Name(status) if status in Status.values() else f"status {status}"
    return name.replace("_", " ").lower()
