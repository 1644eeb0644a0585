"""libp2p's identify protocol (https://github.com/libp2p/specs/blob/master/identify/README.md) and a ping responder.

The addresses in an identify reply are unverified hints.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import trio
from libp2p.identity.identify.pb.identify_pb2 import Identify as IdentifyMessage

from gossamer.common.errors import CallTimeout
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import KEY_PREFIX, public_key_of
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address, unpack_addresses
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of
from gossamer.p2p.streams.frames import receive_exactly
from gossamer.p2p.transport import PeerId, ProtocolName, Transport

IDENTIFY_PROTOCOL = ProtocolName("/ipfs/id/1.0.0")
PING_PROTOCOL = ProtocolName("/ipfs/ping/1.0.0")
PROTOCOL_VERSION = "ipfs/0.1.0"
"""The protocol family that libp2p peers expect of each other."""
AGENT = "gossamer"
IDENTIFY_BYTES_MAX = 8192
ADDRESSES_MAX, PROTOCOLS_MAX = 32, 256
"""Entries of a reply beyond these counts are ignored."""
PING_BYTES = 32
PING_SILENCE_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Identification:
    agent: str
    protocols: frozenset[str]
    listen_addresses: tuple[str, ...]
    """The peer's listen multiaddrs, of any transport and without its id."""
    observed: str | None
    """Our IP address and port as the peer observes them, after any NAT."""


class Identify:
    """``served()`` returns the supported protocols, and ``seen_at(peer)`` the remote endpoint of a connected peer."""

    def __init__(
        self,
        transport: Transport,
        limits: Limits,
        served: Callable[[], Sequence[ProtocolName]],
        seen_at: Callable[[PeerId], tuple[str, int] | None],
    ) -> None:
        self._transport = transport
        self._limits = limits
        self._served = served
        self._seen_at = seen_at

    def serve(self) -> None:
        self._transport.serve(IDENTIFY_PROTOCOL, self._answer)
        self._transport.serve(PING_PROTOCOL, self._echo)

    async def ask(self, peer: PeerId) -> Identification:
        """Request a connected peer's identify reply. Raises TransportError or MalformedMessage."""
        with trio.move_on_after(self._limits.call_timeout_s):
            stream = await self._transport.open_stream(peer, IDENTIFY_PROTOCOL)
            try:
                reply = await receive(stream, IdentifyMessage, bytes_max=IDENTIFY_BYTES_MAX)
            finally:
                stream.reset("identified")
            observed = unpack_addresses([reply.observed_addr], 1) if reply.observed_addr else ()
            return Identification(
                agent=reply.agent_version,
                protocols=frozenset(reply.protocols[:PROTOCOLS_MAX]),
                listen_addresses=unpack_addresses(reply.listen_addrs, ADDRESSES_MAX),
                observed=next(iter(observed), None),
            )
        raise CallTimeout(f"{peer} did not answer identify within {self._limits.call_timeout_s:g} s")

    async def _answer(self, peer: PeerId, stream: FlowStream) -> None:
        local, seen = self._transport.local, self._seen_at(peer)
        reply = IdentifyMessage(
            protocol_version=PROTOCOL_VERSION,
            agent_version=AGENT,
            public_key=KEY_PREFIX + public_key_of(local.peer),
            listen_addrs=map(pack_address, local.addresses),
            protocols=self._served(),
        )
        if seen is not None:
            reply.observed_addr = pack_address(multiaddr_of(*seen))
        await send(stream, reply)
        await stream.send_eof()
        # Closing now would reset the stream, and the peer could lose the part of the reply that it has not read.
        with trio.move_on_after(self._limits.stream_timeout_s):
            await stream.receive_some(1)

    async def _echo(self, peer: PeerId, stream: FlowStream) -> None:
        with trio.move_on_after(PING_SILENCE_S) as silence:
            while first := await stream.receive_some(PING_BYTES):
                await stream.send_all(first + await receive_exactly(stream, PING_BYTES - len(first)))
                silence.deadline = trio.current_time() + PING_SILENCE_S
