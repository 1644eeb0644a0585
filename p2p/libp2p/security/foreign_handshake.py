"""The Noise handshake with libp2p peers that are not Gossamer nodes and may have any key type.

Only the dialler side exists, so such peers cannot connect to us. The messages are those of an open swarm
(``noise_handshake``). ``foreign_keys`` parses the remote key and verifies its signature, because py-libp2p's
code can take seconds on a key that an attacker has crafted.
"""

import trio
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE_PROTOCOL

from gossamer.common.errors import MalformedMessage, TransportError
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.security.foreign_keys import peer_of_key, verify_signature
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.security.noise_stream import LENGTH_BYTES, NoiseStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.streams.frames import receive_exactly, send_bytes
from gossamer.p2p.transport import PeerId

SIGNED = b"noise-libp2p-static-key:"
"""The prefix of the static Noise key in the message that the identity key signs."""


class ForeignHandshake(NoiseHandshake):
    def __init__(self, identity: Identity) -> None:
        super().__init__(identity, None)

    async def dial(self, socket: trio.abc.Stream, peer: PeerId) -> NoiseStream:
        """Authenticate ``peer``, then prove our own id to it. Raises TransportError or MalformedMessage."""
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
        except Exception as error:  # py-libp2p raises many unrelated types for bad input
            raise MalformedMessage("it sent an invalid Noise handshake message") from error
        static_key = noise.noise_protocol.handshake_state.rs.public_bytes
        if not verify_signature(payload.identity_key, payload.identity_sig, SIGNED + static_key):
            raise MalformedMessage("it did not prove its id in the Noise handshake")
        if (actual := peer_of_key(payload.identity_key)) != peer:
            raise TransportError(f"a different node answered, or its key has changed: {actual}")
        await _send(socket, noise.write_message(pattern.make_handshake_payload().serialize()))
        return NoiseStream.from_handshake(socket, noise)


async def _send(socket: trio.abc.Stream, message: bytes) -> None:
    await send_bytes(socket, len(message).to_bytes(LENGTH_BYTES, "big") + message)
