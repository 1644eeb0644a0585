"""Encryption of bulk frames with AES-256-GCM and one key per frame.

Each key is derived from the Noise key of that direction and the frame number. No key gets near GCM's data
limit, and a replayed, reordered or reflected frame fails to decrypt.
"""

import functools
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gossamer.common.buffers import allocate_buffer

KEY_USE = "gossamer 2026-12-25 bulk frame"
TAG_BYTES = 16
NONCE = bytes(12)
KEY_BATCH_SIZE = 16
"""Keys are derived in batches because derivation is ten times slower after a frame has flushed the CPU cache."""


@dataclass(frozen=True, slots=True)
class Sealed:
    """The encrypted payload of a received bulk frame."""

    ciphertext: memoryview
    cipher: AESGCM

    def __len__(self) -> int:
        return len(self.ciphertext) - TAG_BYTES

    def decrypt_into(self, buffer: memoryview) -> None:
        """Decrypt into the start of ``buffer``. On InvalidTag the content of ``buffer`` is undefined."""
        self.cipher.decrypt_into(NONCE, self.ciphertext, None, buffer[: len(self)])


class BulkCipher:
    """The cipher for one direction of a connection. Frames must be passed in order."""

    def __init__(self, noise_key: bytes) -> None:
        self._ciphers = _ciphers_of(noise_key)

    def seal(self, payload: memoryview) -> memoryview:
        ciphertext = allocate_buffer(len(payload) + TAG_BYTES)
        next(self._ciphers).encrypt_into(NONCE, payload, None, ciphertext)
        return ciphertext

    def received(self, ciphertext: memoryview) -> Sealed:
        """Pair the next received frame with its key, so that the reader can decrypt it later."""
        return Sealed(ciphertext, next(self._ciphers))


def _ciphers_of(noise_key: bytes) -> Iterator[AESGCM]:
    for first in itertools.count(0, KEY_BATCH_SIZE):
        materials = (noise_key + number.to_bytes(8, "big") for number in range(first, first + KEY_BATCH_SIZE))
        yield from [AESGCM(blake3(material, derive_key_context=KEY_USE).digest()) for material in materials]


@functools.cache
def has_aes_instructions() -> bool:
    """Return whether the CPU accelerates AES. If not, as on a Raspberry Pi 4, Noise's ChaCha20 is faster."""
    try:
        return b"aes" in Path("/proc/cpuinfo").read_bytes().split()
    except OSError:  # macOS has no /proc, and every Mac has AES instructions.
        return True
