"""Peers of libp2p whose keys may be of any kind: their ids, and what they have signed. No input or output.

Nodes of Gossamer have Ed25519 keys and know no others (``p2p.identity.keys``). Nodes of libp2p's public hash table
also have RSA, secp256k1 and ECDSA ones (https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md). A key
is at most KEY_BYTES_MAX long before anything parses it, so that no number in it takes long to reckon with.
"""

from __future__ import annotations

import hashlib

import base58
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_der_public_key
from google.protobuf.message import DecodeError
from libp2p.crypto.pb.crypto_pb2 import KeyType, PublicKey

from gossamer.p2p.transport import PeerId

KEY_BYTES_MAX = 600
"""An RSA key of 4,096 bits has 550."""
INLINE_KEY_BYTES_MAX = 42
"""The id of a longer key is its hash, that of others the key itself."""
SHA2_256 = b"\x12\x20"
"""Before a hash, in the form that names its kind and length."""
ID_BYTES_MAX = 2 + INLINE_KEY_BYTES_MAX


def peer_of_key(key: bytes) -> PeerId:
    """The id of the peer whose key, in protobuf, is ``key``."""
    inline = len(key) <= INLINE_KEY_BYTES_MAX
    return peer_named(bytes([0, len(key)]) + key if inline else SHA2_256 + hashlib.sha256(key).digest())


def peer_named(data: bytes) -> PeerId:
    """The peer that messages name by ``data``."""
    return PeerId(base58.b58encode(data).decode())


def id_bytes(peer: PeerId) -> bytes:
    """``peer`` as messages name it. Raises ValueError for text that is no peer's id."""
    data: bytes = base58.b58decode(peer)
    if not is_id(data):
        raise ValueError(f"{peer!r} is not a peer id")
    return data


def is_id(data: bytes) -> bool:
    """Whether ``data`` may name a peer, whatever its key."""
    if data[:2] == SHA2_256:
        return len(data) == 2 + 32
    return 2 < len(data) <= ID_BYTES_MAX and data[0] == 0 and data[1] == len(data) - 2


def has_signed(key: bytes, signature: bytes, data: bytes) -> bool:
    """Whether ``signature`` over ``data`` was made with ``key``, a stranger's, in protobuf."""
    if len(key) > KEY_BYTES_MAX:
        return False
    try:
        parsed = PublicKey.FromString(key)
        _verify(parsed.key_type, parsed.data, signature, data)
    except (DecodeError, InvalidSignature, UnsupportedAlgorithm, ValueError):
        return False
    return True


def _verify(kind: int, key: bytes, signature: bytes, data: bytes) -> None:
    """Raises InvalidSignature, UnsupportedAlgorithm or ValueError."""
    if kind == KeyType.Ed25519:
        return Ed25519PublicKey.from_public_bytes(key).verify(signature, data)
    if kind == KeyType.Secp256k1:
        point = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256K1(), key)
        return point.verify(signature, data, ec.ECDSA(hashes.SHA256()))
    public_key = load_der_public_key(key)
    if kind == KeyType.RSA and isinstance(public_key, rsa.RSAPublicKey):
        return public_key.verify(signature, data, padding.PKCS1v15(), hashes.SHA256())
    if kind == KeyType.ECDSA and isinstance(public_key, ec.EllipticCurvePublicKey):
        return public_key.verify(signature, data, ec.ECDSA(hashes.SHA256()))
    raise UnsupportedAlgorithm(f"a key of kind {kind}")
