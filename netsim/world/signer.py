"""Peer ids and insecure stub signatures for simulated machines, 100 times cheaper than Ed25519.

A signature is a hash under a key that every machine knows. That is enough to test that honest nodes sign and
verify, and that tampered messages are rejected. To test forgery, use ``p2p.identity.keys.Identity``.
"""

import functools

from blake3 import blake3

from gossamer.p2p.identity.keys import peer_id_of, public_key_of
from gossamer.p2p.transport import PeerId

SIGNATURE_BYTES = 64
"""The length of an Ed25519 signature, so that messages have their production size."""
SIGNATURE_CACHE_SIZE = 1 << 14
"""Caching pays off because every machine verifies the same signatures."""


class StubSigner:
    """Signs as ``peer`` with the 32-byte ``world_key``. Implements ``p2p.identity.Signer``."""

    def __init__(self, peer: PeerId, world_key: bytes) -> None:
        public_key_of(peer)  # Raises ValueError for a malformed peer id.
        self.peer = peer
        self._world_key = world_key
        self._author = peer.encode()

    def sign(self, purpose: str, payload: bytes) -> bytes:
        return _signature(self._world_key, self._author, purpose, payload)

    def verify(self, peer: PeerId, purpose: str, payload: bytes, signature: bytes) -> bool:
        return signature == _signature(self._world_key, peer.encode(), purpose, payload)


@functools.lru_cache(maxsize=SIGNATURE_CACHE_SIZE)
def _signature(key: bytes, author: bytes, purpose: str, payload: bytes) -> bytes:
    # Neither peer ids nor purposes contain a zero byte.
    signed = b"\x00".join((author, purpose.encode(), payload))
    return blake3(signed, key=key).digest(length=SIGNATURE_BYTES)


def world_key(seed: int) -> bytes:
    return blake3(f"netsim/world/{seed}".encode()).digest()


def machine_peer(seed: int, number: int) -> PeerId:
    """Return the peer id of machine ``number``. It has the form of an Ed25519 id, but no private key exists."""
    return peer_id_of(blake3(f"netsim/machine/{seed}/{number}".encode()).digest())
