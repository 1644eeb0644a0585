"""What somebody who is no member yet may ask of any peer of a run: its spec, and who its members are.

Owns its calls of HELLO_PROTOCOL, which ``gossip.discovery.connection_manager`` answers, and what is believed of
their replies.
"""

from __future__ import annotations

from blake3 import blake3

from gossamer.common.cbor import decode
from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.messages import (
    HELLO_PROTOCOL,
    PROTOCOL_VERSION,
    Hello,
    SpecBytes,
    WantPeers,
    WantSpec,
)
from gossamer.gossip.membership.messages import Heartbeat, Notice, Notices
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerRecord, Transport

PEERS_ASKED = 32


async def fetch_spec(transport: Transport, peer: PeerId, run: bytes, *, timeout_s: float) -> bytes:
    """The canonical bytes of the run spec named ``run``, from any peer that has it.

    Raises TransportError, or GossamerError when the bytes are not that spec.
    """
    reply = await call(transport, peer, HELLO_PROTOCOL, WantSpec(run=run), SpecBytes, timeout_s=timeout_s)
    if blake3(reply.spec).digest() != run:
        raise GossamerError(
            f"{peer} sent a run spec that does not match the invite",
            why="what a swarm trains is named by the hash in its invite, so nobody has to be trusted",
            fix="ask for an invite with other peers in it",
        )
    return reply.spec


async def greet(transport: Transport, peer: PeerId, run: bytes, agent: str, *, limits: Limits) -> None:
    """Have ``peer`` keep the connection: who says nothing is soon sent away. Raises TransportError or MalformedMessage.

    ``run`` is where we are about to be a member.
    """
    addresses = list(transport.local.addresses)[: limits.addresses_per_peer_max]
    hello = Hello(run=run, version=PROTOCOL_VERSION, agent=agent, addresses=addresses)
    await call(transport, peer, HELLO_PROTOCOL, hello, Hello, timeout_s=limits.call_timeout_s)


async def members_known_to(transport: Transport, peer: PeerId, *, limits: Limits) -> list[PeerRecord]:
    """Members that ``peer`` tells of, and where they are: peer exchange for who is no member yet.

    It is the word of ``peer`` alone, so a hint and no more. Raises TransportError or MalformedMessage.
    """
    known = await call(
        transport,
        peer,
        HELLO_PROTOCOL,
        WantPeers(count=PEERS_ASKED),
        Notices,
        timeout_s=limits.call_timeout_s,
    )
    found = []
    for packed in known.notices:
        notice = decode(packed, Notice, bytes_max=limits.notice_bytes_max)
        beat = decode(notice.body, Heartbeat, bytes_max=limits.notice_bytes_max)
        addresses = [
            address
            for address in beat.addresses[: limits.addresses_per_peer_max]
            if can_be_dialled(address, chars_max=limits.address_chars_max)
        ]
        found.append(PeerRecord(PeerId(notice.author), tuple(addresses)))
    return found
