"""Peer ids and signatures for all key types (https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md).

Gossamer nodes use only Ed25519, but nodes of the public DHT also use RSA, secp256k1 and ECDSA.
"""

import hashlib

import base58
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_der_public_key
from google.protobuf.message import DecodeError

from gossamer.p2p.transport import PeerId

KEY_BYTES_MAX = 600
"""Longer keys are rejected before parsing, which bounds the cost. A 4,096-bit RSA key takes 550 bytes."""
INLINE_KEY_BYTES_MAX = 42
"""A key up to this size is inlined in its peer id; a longer key is hashed."""
SHA2_256 = b"\x12\x20"  # The multihash prefix.
ID_BYTES_MAX = 2 + INLINE_KEY_BYTES_MAX


def peer_of_key(key: bytes) -> PeerId:
    inline = len(key) <= INLINE_KEY_BYTES_MAX
    return peer_from_bytes(bytes([0, len(key)]) + key if inline else SHA2_256 + hashlib.sha256(key).digest())


def peer_from_bytes(data: bytes) -> PeerId:
    return PeerId(base58.b58encode(data).decode())


def id_bytes(peer: PeerId) -> bytes:
    """Return the binary form of a peer id. Raises ValueError if ``peer`` is not a valid id."""
    data: bytes = base58.b58decode(peer)
    if not is_id(data):
        raise ValueError(f"{peer!r} is not a peer id")
    return data


def is_id(data: bytes) -> bool:
    """Return whether ``data`` is a well-formed binary peer id, for any key type."""
    if data[:2] == SHA2_256:
        return len(data) == 2 + 32
    return 2 < len(data) <= ID_BYTES_MAX and data[0] == 0 and data[1] == len(data) - 2


def verify_signature(key: bytes, signature: bytes, data: bytes) -> bool:
    """Return whether ``signature`` over ``data`` is valid for an untrusted protobuf-encoded public key."""
    from libp2p.crypto.pb.crypto_pb2 import PublicKey  # Commands that only read ids must not wait for libp2p.

    if len(key) > KEY_BYTES_MAX:
        return False
    try:
        parsed = PublicKey.FromString(key)
        _verify(parsed.key_type, parsed.data, signature, data)
    except DecodeError, InvalidSignature, UnsupportedAlgorithm, ValueError:
        return False
    return True


def _verify(kind: int, key: bytes, signature: bytes, data: bytes) -> None:
    from libp2p.crypto.pb.crypto_pb2 import KeyType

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
