"""What every program of libp2p asks of whom it is connected with: who is there, and whether it still is.

Owns ``/ipfs/id/1.0.0``, both sides (https://github.com/libp2p/specs/blob/master/identify/README.md), and the answering
side of ``/ipfs/ping/1.0.0``. What a peer says of itself is a hint: its addresses are only claimed, and the address at
which it sees us is only where its own packets go. Who is asked answers at once, so nothing here is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import trio
from libp2p.identity.identify.pb.identify_pb2 import Identify as IdentifyMessage

from gossamer.common.errors import CallTimeout
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import public_key_of
from gossamer.p2p.libp2p.protocols.binary_addresses import packed, unpacked
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of
from gossamer.p2p.streams.frames import receive_exactly
from gossamer.p2p.transport import PeerId, ProtocolName, Transport

IDENTIFY_PROTOCOL = ProtocolName("/ipfs/id/1.0.0")
PING_PROTOCOL = ProtocolName("/ipfs/ping/1.0.0")
PROTOCOL_VERSION = "ipfs/0.1.0"
"""The family of protocols that peers of libp2p take each other to speak."""
AGENT = "gossamer"
IDENTIFY_BYTES_MAX = 8192
ADDRESSES_MAX, PROTOCOLS_MAX = 32, 256
"""Of a peer that is asked; what it says beyond them is left out."""
PING_BYTES = 32
PING_SILENCE_S = 60.0
"""A peer may go on asking on one stream for as long as it does so at least this often."""
KEY_PREFIX = b"\x08\x01\x12\x20"
"""Before the 32 bytes of an Ed25519 key in protobuf."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identification:
    """What a connected peer says of itself, and of us."""

    agent: str
    protocols: frozenset[str]
    listens: tuple[str, ...]
    """Its addresses, multiaddrs of any kind, without its id."""
    observed: str | None
    """Where it sees this connection come from: our IP address and port as they are on its side of all routers."""


class Identify:
    """Identify and ping for one transport.

    ``served()``: the protocols that are answered here; ``seen_at(peer)``: where a connected peer's packets come from.
    """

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
        """Answer whoever asks."""
        self._transport.serve(IDENTIFY_PROTOCOL, self._answer)
        self._transport.serve(PING_PROTOCOL, self._echo)

    async def ask(self, peer: PeerId) -> Identification:
        """What a connected peer says of itself. Raises TransportError or MalformedMessage."""
        with trio.move_on_after(self._limits.call_timeout_s):
            stream = await self._transport.open_stream(peer, IDENTIFY_PROTOCOL)
            try:
                said = await receive(stream, IdentifyMessage, bytes_max=IDENTIFY_BYTES_MAX)
            finally:
                stream.reset("identified")
            observed = unpacked([said.observed_addr], 1) if said.observed_addr else ()
            return Identification(
                agent=said.agent_version,
                protocols=frozenset(said.protocols[:PROTOCOLS_MAX]),
                listens=unpacked(said.listen_addrs, ADDRESSES_MAX),
                observed=next(iter(observed), None),
            )
        raise CallTimeout(f"{peer} did not say who it is within {self._limits.call_timeout_s:g} s")

    async def _answer(self, peer: PeerId, stream: FlowStream) -> None:
        local, seen = self._transport.local, self._seen_at(peer)
        said = IdentifyMessage(
            protocol_version=PROTOCOL_VERSION,
            agent_version=AGENT,
            public_key=KEY_PREFIX + public_key_of(local.peer),
            listen_addrs=map(packed, local.addresses),
            protocols=self._served(),
        )
        if seen is not None:
            said.observed_addr = packed(multiaddr_of(*seen))
        await send(stream, said)
        await stream.send_eof()
        # Closed now, the stream would be reset, which takes the answer from who has not read all of it yet.
        with trio.move_on_after(self._limits.stream_timeout_s):
            await stream.receive_some(1)

    async def _echo(self, peer: PeerId, stream: FlowStream) -> None:
        with trio.move_on_after(PING_SILENCE_S) as silence:
            while first := await stream.receive_some(PING_BYTES):
                await stream.send_all(first + await receive_exactly(stream, PING_BYTES - len(first)))
                silence.deadline = trio.current_time() + PING_SILENCE_S
