"""The hello protocol calls that a node makes before it is a member: fetching the run spec and finding members."""

from blake3 import blake3
from msgspec import UNSET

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
from gossamer.gossip.membership.messages import Heartbeat, Registers, SignedRegister
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

PEER_EXCHANGE_COUNT = 32


async def fetch_spec(transport: Transport, peer: PeerId, run: bytes, *, timeout_s: float) -> SpecBytes:
    """Fetch the encoded spec of ``run``. Raises TransportError, or GossamerError if its hash is not the run id."""
    reply = await call(transport, peer, HELLO_PROTOCOL, WantSpec(run=run), SpecBytes, timeout_s=timeout_s)
    if blake3(reply.spec).digest() != run:
        raise GossamerError(
            f"{peer} sent a run spec that does not match the invite",
            why="the invite contains the hash of the run spec, so no peer has to be trusted",
            fix="ask for an invite that lists other peers",
        )
    return reply


def hello_of(transport: Transport, run: bytes, agent: str, limits: Limits, first: bytes = b"") -> Hello:
    addresses = list(transport.local.addresses)[: limits.addresses_per_peer_max]
    earlier = UNSET if first in (b"", run) else first
    return Hello(run=run, version=PROTOCOL_VERSION, agent=agent, addresses=addresses, first=earlier)


async def send_hello(
    transport: Transport, peer: PeerId, run: bytes, agent: str, *, limits: Limits, first: bytes = b""
) -> Hello:
    """Send a hello so that ``peer`` keeps the connection open. Raises TransportError or MalformedMessage."""
    hello = hello_of(transport, run, agent, limits, first)
    return await call(transport, peer, HELLO_PROTOCOL, hello, Hello, timeout_s=limits.call_timeout_s)


async def members_known_to(transport: Transport, peer: PeerId, *, limits: Limits) -> list[PeerInfo]:
    """Ask ``peer`` for members' addresses, as unverified hints. Raises TransportError or MalformedMessage."""
    want = WantPeers(count=PEER_EXCHANGE_COUNT)
    reply = await call(transport, peer, HELLO_PROTOCOL, want, Registers, timeout_s=limits.call_timeout_s)
    members = []
    for packed in reply.registers:
        register = decode(packed, SignedRegister, bytes_max=limits.notice_bytes_max)
        heartbeat = decode(register.body, Heartbeat, bytes_max=limits.notice_bytes_max)
        addresses = [
            address
            for address in heartbeat.addresses[: limits.addresses_per_peer_max]
            if can_be_dialled(address, chars_max=limits.address_chars_max)
        ]
        members.append(PeerInfo(PeerId(register.author), tuple(addresses)))
    return members
