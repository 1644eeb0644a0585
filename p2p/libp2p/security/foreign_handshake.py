"""The Noise handshake with peers of libp2p that are no nodes of Gossamer, whose keys may be of any kind.

Owns the dialling side alone: nobody gets in with such a key. The messages are those of an open swarm
(``noise_handshake``). The library would parse the other's key and check its signature by itself, with code that takes
seconds for numbers that a stranger chooses; here ``foreign_keys`` does both.
"""

from __future__ import annotations

import trio
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE_PROTOCOL

from gossamer.common.errors import MalformedMessage, StreamBroken, TransportError
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.security.foreign_keys import has_signed, peer_of_key
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.security.noise_stream import LENGTH_BYTES, NoiseStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.streams.frames import receive_exactly
from gossamer.p2p.transport import PeerId

SIGNED = b"noise-libp2p-static-key:"
"""Before the Noise key that an identity key vouches for."""


class ForeignHandshake(NoiseHandshake):
    """The handshakes of one node with peers elsewhere."""

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity, None)

    async def dial(self, socket: trio.abc.Stream, peer: PeerId) -> NoiseStream:
        """Prove who we are to ``peer``, which must prove its id first. Raises TransportError or MalformedMessage."""
        await multistream.select(socket, NOISE_PROTOCOL)
        pattern = PatternXX(*self._keys)
        noise = pattern.create_noise_state()
        noise.set_as_initiator()
        noise.start_handshake()
        await _send(socket, noise.write_message())
        length = int.from_bytes(await receive_exactly(socket, LENGTH_BYTES), "big")
        answer = await receive_exactly(socket, length)
        try:
            payload = NoiseHandshakePayload.FromString(bytes(noise.read_message(answer)))
        except Exception as error:  # the library raises a dozen unrelated types for bytes it does not like
            raise MalformedMessage("what it says in the encryption handshake makes no sense") from error
        static_key = noise.noise_protocol.handshake_state.rs.public_bytes
        if not has_signed(payload.identity_key, payload.identity_sig, SIGNED + static_key):
            raise MalformedMessage("it does not prove its id in the encryption handshake")
        if (there := peer_of_key(payload.identity_key)) != peer:
            raise TransportError(f"another node is there, or it has another key now: {there}")
        await _send(socket, noise.write_message(pattern.make_handshake_payload().serialize()))
        return NoiseStream.after(socket, noise)


async def _send(socket: trio.abc.Stream, message: bytes) -> None:
    try:
        await socket.send_all(len(message).to_bytes(LENGTH_BYTES, "big") + message)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise StreamBroken(f"could not send: {error}") from error
