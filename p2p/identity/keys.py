"""A node's identity: its Ed25519 key file, its peer id, and signatures. Keys are never printed, logged or pickled.

A peer id contains the public key, so a signature can be verified from the id alone. Signatures cover
``purpose || 0x00 || payload``, so that a signature made for one purpose is not valid for another.
"""

import functools
from pathlib import Path
from typing import Protocol

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gossamer.common.errors import IdentityError
from gossamer.common.private_file import create_private, read_private
from gossamer.common.system import shell
from gossamer.p2p.transport import PeerId

KEY_PREFIX = b"\x08\x01\x12\x20"
"""The protobuf prefix of a 32-byte Ed25519 key. Peer ids are derived from this encoding, so it must be unique."""
_PEER_ID_PREFIX = b"\x00\x24" + KEY_PREFIX  # An identity multihash of 36 bytes.
ID_CACHE_SIZE = 1 << 12  # Base58 decoding is slow, and the same ids recur.
SIGNATURE_CACHE_SIZE, CACHED_PAYLOAD_BYTES_MAX = 1 << 11, 1 << 11
"""Verification is cached because a merge contribution arrives three times: in its offer, the plan and the record."""


class Signer(Protocol):
    """Signs as one peer and verifies the signatures of any peer. The simulator may substitute a cheap keyed hash."""

    @property
    def peer(self) -> PeerId:
        """The peer whose key signs."""

    def sign(self, purpose: str, payload: bytes) -> bytes:
        """Sign ``payload`` for ``purpose``."""

    def verify(self, peer: PeerId, purpose: str, payload: bytes, signature: bytes) -> bool:
        """Return whether ``peer`` made ``signature`` over ``payload`` for ``purpose``."""


class Identity:
    def __init__(self, private_key: Ed25519PrivateKey) -> None:
        self._key = private_key
        self.peer = peer_id_of(private_key.public_key().public_bytes_raw())

    @classmethod
    def generate(cls) -> Identity:
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def create(cls, path: Path) -> Identity:
        """Generate an identity and write it to the private file ``path``. Raises IdentityError if the file exists."""
        identity = cls.generate()
        identity.save(path)
        return identity

    def save(self, path: Path) -> None:
        """Write the key to the private file ``path``. Raises IdentityError if the file exists."""
        pem = self._key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        try:
            create_private(path, pem)
        except FileExistsError as error:
            raise IdentityError(
                f"{path} already holds a key",
                why="overwriting it would change this node's peer id permanently",
                fix=["use that one: gossamer keys show", "or move it away first"],
            ) from error

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Load an identity. Raises IdentityError if the file is missing, readable by others or damaged."""
        try:
            pem = read_private(
                path,
                IdentityError,
                use="a node needs its key",
                risk="anyone who reads it can impersonate this node",
            )
        except FileNotFoundError as error:
            raise IdentityError(
                f"no identity key at {path}",
                why="a node's peer id is derived from its key",
                fix="make one: gossamer init",
            ) from error
        try:
            key = serialization.load_pem_private_key(pem, password=None)
        except (ValueError, TypeError) as error:
            raise IdentityError(
                f"{path} is not a PEM private key",
                why="the file is damaged or of another kind",
                fix=_replace_key_hint(path),
            ) from error
        if not isinstance(key, Ed25519PrivateKey):
            raise IdentityError(
                f"{path} is not an Ed25519 key", why="peer ids are Ed25519 keys", fix=_replace_key_hint(path)
            )
        return cls(key)

    @property
    def private_seed(self) -> bytes:
        """The 32-byte private seed, for the libp2p host only."""
        return self._key.private_bytes_raw()

    def sign(self, purpose: str, payload: bytes) -> bytes:
        return self._key.sign(_signed_bytes(purpose, payload))

    def verify(self, peer: PeerId, purpose: str, payload: bytes, signature: bytes) -> bool:
        """Return whether the signature is valid. Malformed ids and signatures yield False."""
        verify = _verify_cached if len(payload) <= CACHED_PAYLOAD_BYTES_MAX else _verify
        return verify(peer, _signed_bytes(purpose, payload), signature)


def _verify(peer: PeerId, signed: bytes, signature: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(public_key_of(peer)).verify(signature, signed)
    except InvalidSignature, ValueError:
        return False
    return True


_verify_cached = functools.lru_cache(maxsize=SIGNATURE_CACHE_SIZE)(_verify)


def peer_id_of(public_key: bytes) -> PeerId:
    return PeerId(base58.b58encode(_PEER_ID_PREFIX + public_key).decode())


@functools.lru_cache(maxsize=ID_CACHE_SIZE)
def public_key_of(peer: PeerId) -> bytes:
    """Extract the 32-byte Ed25519 public key from ``peer``. Raises ValueError for any other kind of id.

    Only the canonical encoding is accepted, because a second id for the same key would get a second vote.
    """
    raw: bytes = base58.b58decode(peer)
    key = raw[len(_PEER_ID_PREFIX) :]
    if len(key) != 32 or peer_id_of(key) != peer:
        raise ValueError(f"{peer!r} is not an Ed25519 peer id")
    return key


@functools.lru_cache(maxsize=ID_CACHE_SIZE)
def is_peer_id(text: str) -> bool:
    try:
        public_key_of(PeerId(text))
    except ValueError:
        return False
    return True


def _signed_bytes(purpose: str, payload: bytes) -> bytes:
    return purpose.encode() + b"\x00" + payload


def _replace_key_hint(path: Path) -> list[str]:
    move = shell.move(path, path.with_name(f"{path.name}.old"))
    return ["restore it from a backup", f"or take a new identity: {shell.in_order(move, 'gossamer init')}"]
