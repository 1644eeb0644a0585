"""The encryption of bulk frames: AES-256-GCM, with a key for each frame.

The key is derived from Noise's key of that direction and the frame's number. So no key comes near what GCM may encrypt
with one, and a frame that is repeated, moved or sent back does not decrypt.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gossamer.common.buffers import buffer_of

KEY_USE = "gossamer 2026-12-25 bulk frame"
TAG_BYTES = 16
NONCE = bytes(12)
KEYS_AT_ONCE = 16
"""A frame drives the code that makes a key out of the processor's cache, and fetching it takes ten times the work."""


@dataclass(frozen=True, slots=True)
class Sealed:
    """The payload of a bulk frame as it has arrived."""

    ciphertext: memoryview
    cipher: AESGCM

    def __len__(self) -> int:
        return len(self.ciphertext) - TAG_BYTES

    def open_into(self, room: memoryview) -> None:
        """Decrypt to the beginning of ``room``. Raises InvalidTag, and then ``room`` may hold anything."""
        self.cipher.decrypt_into(NONCE, self.ciphertext, None, room[: len(self)])


class BulkCipher:
    """One direction of a connection, whose frames come here in their order."""

    def __init__(self, noise_key: bytes) -> None:
        self._ciphers = _ciphers_of(noise_key)

    def seal(self, payload: memoryview) -> memoryview:
        """The ciphertext of the next frame."""
        ciphertext = buffer_of(len(payload) + TAG_BYTES)
        next(self._ciphers).encrypt_into(NONCE, payload, None, ciphertext)
        return ciphertext

    def received(self, ciphertext: memoryview) -> Sealed:
        """The next frame, to be opened by whoever reads it."""
        return Sealed(ciphertext, next(self._ciphers))


def _ciphers_of(noise_key: bytes) -> Iterator[AESGCM]:
    for first in itertools.count(0, KEYS_AT_ONCE):
        materials = (noise_key + number.to_bytes(8, "big") for number in range(first, first + KEYS_AT_ONCE))
        yield from [AESGCM(blake3(material, derive_key_context=KEY_USE).digest()) for material in materials]


@functools.cache
def has_aes_instructions() -> bool:
    """Without them, as on a Raspberry Pi 4, Noise's own cipher is the quicker one."""
    try:
        return b"aes" in Path("/proc/cpuinfo").read_bytes().split()
    except OSError:  # A Mac, all of which have them.
        return True
