"""Untrusted identity keys in the Noise handshake."""

import contextlib
from typing import Any

import pytest
import trio
import trio.testing
from libp2p.crypto import serialization
from libp2p.crypto.pb.crypto_pb2 import KeyType, PublicKey
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload

from gossamer.common.errors import TransportError
from gossamer.p2p.identity.keys import Identity, public_key_of
from gossamer.p2p.libp2p.security.noise_handshake import NOISE_PROTOCOL, NoiseHandshake
from gossamer.p2p.streams import multistream

ED25519 = PublicKey(key_type=KeyType.Ed25519, data=b"k" * 32).SerializeToString()
KEYS = {
    "rsa": PublicKey(key_type=KeyType.RSA, data=b"r" * 300).SerializeToString(),
    "secp256k1": PublicKey(key_type=KeyType.Secp256k1, data=b"s" * 33).SerializeToString(),
    "long": PublicKey(key_type=KeyType.Ed25519, data=b"l" * 33).SerializeToString(),
    # In protobuf the last of two values wins.
    "two kinds": ED25519 + PublicKey(key_type=KeyType.RSA, data=b"t" * 300).SerializeToString(),
}


class Rogue(PatternXX):  # type: ignore[misc]
    """A handshake that claims ``key`` as its identity."""

    key = b""

    def make_handshake_payload(self, extensions: object = None) -> Any:
        return self

    def serialize(self) -> bytes:
        payload = NoiseHandshakePayload(identity_key=self.key, identity_sig=b"s" * 64)
        return bytes(payload.SerializeToString())


@pytest.mark.parametrize("kind", KEYS)
@pytest.mark.parametrize("rogue_dials", [True, False], ids=["dialler", "listener"])
async def test_non_ed25519_key_is_rejected_before_parsing(
    kind: str, rogue_dials: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """py-libp2p can take seconds to parse an RSA key, which would block the whole node."""
    parsers, parsed = serialization.key_type_to_public_key_deserializer, []
    for number, parser in list(parsers.items()):
        monkeypatch.setitem(
            parsers, number, lambda data, parser=parser: (parsed.append(data), parser(data))[1]
        )
    us, stranger = Identity.generate(), Identity.generate()
    near, far = trio.testing.memory_stream_pair()
    rogue = Rogue(*NoiseHandshake(stranger, None)._keys)
    rogue.key = KEYS[kind]

    async def lie() -> None:
        raw = RawConnection(TrioTCPStream(far), initiator=rogue_dials)
        with contextlib.suppress(Exception):  # py-libp2p raises various types when we disconnect.
            if rogue_dials:
                await multistream.select(far, NOISE_PROTOCOL)
                await rogue.handshake_outbound(raw, ID.from_base58(us.peer))
            else:
                await multistream.answer(far, {str(NOISE_PROTOCOL)})
                await rogue.handshake_inbound(raw)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lie)
        ours = NoiseHandshake(us, None)
        with pytest.raises(TransportError, match="not an Ed25519 key"):
            await (ours.answer(near) if rogue_dials else ours.dial(near, stranger.peer))
        await near.aclose()
    assert set(parsed) <= {public_key_of(us.peer)}
