"""Handshakes and signatures with all libp2p key types, including malformed ones."""

import random
from types import SimpleNamespace

import pytest
import trio
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from libp2p.crypto import rsa
from libp2p.crypto.pb.crypto_pb2 import KeyType, PublicKey
from libp2p.peer.id import ID

from gossamer.common.errors import MalformedMessage, PeerUnreachable, StreamBroken
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.security import foreign_handshake
from gossamer.p2p.libp2p.security.foreign_handshake import ForeignHandshake
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes, is_id, peer_of_key, verify_signature
from gossamer.p2p.libp2p.tcp import dnsaddr
from gossamer.p2p.libp2p.transport import open_libp2p, open_public_transport
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.p2p.garbage import mangled


def secp256k1_keys():
    """Return a key pair with the methods that py-libp2p calls. Its own class needs coincurve."""
    key = ec.generate_private_key(ec.SECP256K1())
    point = key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    public = SimpleNamespace(serialize=PublicKey(key_type=KeyType.Secp256k1, data=point).SerializeToString)
    private = SimpleNamespace(
        sign=lambda data: key.sign(data, ec.ECDSA(hashes.SHA256())), get_public_key=lambda: public
    )
    return SimpleNamespace(public_key=public, private_key=private)


def use_keys(host, keys) -> PeerId:
    host._handshake._keys = (ID.from_pubkey(keys.public_key), keys.private_key, host._handshake._keys[2])
    return PeerId(host._handshake._keys[0].to_base58())


OTHER_KEYS = pytest.mark.parametrize("new_keys", [rsa.create_new_key_pair, secp256k1_keys])


@OTHER_KEYS
async def test_member_with_other_key_type_is_refused(new_keys) -> None:
    async with (
        open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as host,
        open_libp2p(Identity.generate(), listen=[]) as member,
    ):
        peer = use_keys(host, new_keys())
        with pytest.raises(PeerUnreachable):
            await member.connect(PeerInfo(peer, host.local.addresses))
        assert not member.peers()


@OTHER_KEYS
async def test_peer_with_other_key_type_is_authenticated(new_keys) -> None:
    async with open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as host:
        peer = use_keys(host, new_keys())
        async with open_public_transport(Identity.generate()) as public:
            await public.connect(PeerInfo(peer, host.local.addresses))
            assert public.peers() == {peer}
        async with open_public_transport(Identity.generate()) as public:
            with pytest.raises(PeerUnreachable, match="different node"):
                await public.connect(host.local)


def test_only_valid_signatures_verify() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    public = PublicKey(
        key_type=KeyType.ECDSA,
        data=key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
    ).SerializeToString()
    signature = key.sign(b"data", ec.ECDSA(hashes.SHA256()))
    assert verify_signature(public, signature, b"data")
    assert not verify_signature(public, signature, b"other")
    assert not verify_signature(public + bytes(600), signature, b"data")
    assert is_id(id_bytes(peer_of_key(public)))
    rsa_key = rsa.create_new_key_pair().public_key.serialize()
    rng = random.Random(11)
    for _ in range(300):
        verify_signature(mangled(rng.choice((public, rsa_key)), rng), mangled(signature, rng), b"data")
    with pytest.raises(ValueError, match="is not a peer id"):
        id_bytes(PeerId("12D3KooW"))


async def test_invalid_handshake_raises_gossamer_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The listener sends random bytes instead of the second handshake message."""
    rng = random.Random(2)

    async def agreed(socket: trio.abc.Stream, protocol: str) -> None:
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(foreign_handshake.multistream, "select", agreed)
    ours, theirs = ForeignHandshake(Identity.generate()), Identity.generate()
    for size in (0, 1, 32, 47, 48, 96, 97, 200, 65535):
        near, far = trio.testing.memory_stream_pair()
        await far.send_all(size.to_bytes(2, "big") + rng.randbytes(size))
        with pytest.raises(MalformedMessage, match="invalid Noise"):
            await ours.dial(near, theirs.peer)
    near, far = trio.testing.memory_stream_pair()
    await far.aclose()
    with pytest.raises(StreamBroken, match="could not send"):
        await ours.dial(near, theirs.peer)


async def test_peer_with_invalid_signature_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(foreign_handshake, "verify_signature", lambda *_: False)
    async with (
        open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as host,
        open_public_transport(Identity.generate()) as public,
    ):
        with pytest.raises(PeerUnreachable, match="prove its id"):
            await public.connect(host.local)


async def test_dns_failure_yields_no_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Record:
        strings = (b"dnsaddr=/ip4/", b"45.1.2.3/tcp/4001")

    async def answers(name: str, kind: str, *, lifetime: float) -> list[Record]:
        return [Record()]

    async def fails(name: str, kind: str, *, lifetime: float) -> list[Record]:
        raise dnsaddr.DNSException

    monkeypatch.setattr(dnsaddr, "Resolver", lambda: SimpleNamespace(resolve=answers))
    assert await dnsaddr.text_records("example") == ["dnsaddr=/ip4/45.1.2.3/tcp/4001"]
    assert await dnsaddr.resolve_dnsaddr("/dnsaddr/example") == ["/ip4/45.1.2.3/tcp/4001"]
    monkeypatch.setattr(dnsaddr, "Resolver", lambda: SimpleNamespace(resolve=fails))
    assert await dnsaddr.text_records("example") == []
