"""Random +-1 (Rademacher) directions that every peer regenerates from a key.

The generator is SplitMix64 (Steele, Lea and Flood, "Fast splittable pseudorandom number generators", OOPSLA
2014): a Weyl sequence passed through a 64-bit finalizer, here Stafford's mix 13. See docs/PROTOCOL.md,
"Directions". The key sets both the start and the step of the sequence, so different directions do not
overlap. Only 64-bit integer operations are used, so the bits are the same on every CPU and GPU. Each word
depends only on the key and its index, so any slice can be generated on its own.

Shape suffixes: R directions, W words, N = 64 W signs.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from blake3 import blake3
from torch import Tensor

from gossamer.training import kernels

SIGNS_PER_WORD = 64

KEY_CONTEXT = "gossamer one-byte directions 1"
"""Domain separator, so that no other hash in the protocol can yield a key."""

WORDS_AT_ONCE = 4096
"""Words of a direction generated at a time on a CPU. Their signs take 256 KiB, or 1 MiB in fp32."""

GPU_BLOCK_FACTOR = 64
"""Blocks are this much larger on a GPU, where launching kernels costs more than cache misses."""

Key = tuple[int, int]
"""The start and step of the sequence, as signed 64-bit integers. The step is odd."""

type Perturb = Callable[[Tensor, int, float, Tensor], None]
"""``perturb(weights, first_word, step, out)`` writes ``weights + step * direction`` to ``out``."""


def _signed(word: int) -> int:
    return word - (1 << 64) if word >> 63 else word


_MIX_1 = _signed(0xBF58476D1CE4E5B9)
_MIX_2 = _signed(0x94D049BB133111EB)
_LOW_BIT_OF_BYTES = 0x0101010101010101


class KeySequence:
    def __init__(self, run: bytes, log: bytes) -> None:
        """``run`` must have exactly 32 bytes, so that ``run + log`` is unambiguous."""
        self._key = blake3(run + log, derive_key_context=KEY_CONTEXT).digest()

    def key(self, number: int) -> Key:
        """Return the key of direction ``number``, which must be below 2^64."""
        digest = blake3(number.to_bytes(8, "little"), key=self._key).digest(length=16)
        start, step = (int.from_bytes(half, "little", signed=True) for half in (digest[:8], digest[8:]))
        return start, step | 1


def block_words(cpu_words: int, device: torch.device) -> int:
    """Return the size on ``device`` of a block that has ``cpu_words`` on a CPU. It never affects a result."""
    return cpu_words if device.type == "cpu" else cpu_words * GPU_BLOCK_FACTOR


def upload_keys(keys: Sequence[Key] | Tensor, device: torch.device) -> Tensor:
    """Return ``keys`` as int64 (R, 2) on ``device``. The copy blocks, so do it once for many blocks."""
    return (keys if isinstance(keys, Tensor) else torch.tensor(keys, dtype=torch.int64).view(-1, 2)).to(
        device
    )


def direction_words(keys: Sequence[Key] | Tensor, first: int, count: int, device: torch.device) -> Tensor:
    """Return words ``first`` onwards of each direction, as int64 (R, ``count``). Each word holds 64 signs."""
    starts, steps = upload_keys(keys, device).unbind(1)
    z_RW = torch.arange(first + 1, first + count + 1, device=device) * steps[:, None] + starts[:, None]
    z_RW.bitwise_xor_(_shifted_right(z_RW, 30)).mul_(_MIX_1)
    z_RW.bitwise_xor_(_shifted_right(z_RW, 27)).mul_(_MIX_2)
    return z_RW.bitwise_xor_(_shifted_right(z_RW, 31))


def signs_of(words_RW: Tensor) -> Tensor:
    """Expand words to int8 signs (R, 64 W): +1 for a clear bit and -1 for a set bit.

    Sign 8 i + j of a word is its bit 8 j + i. With this order, each whole-word operation yields eight signs
    that are already in sequence on a little-endian machine.
    """
    shifts = torch.arange(8, device=words_RW.device)
    bits = (words_RW[..., None] >> shifts).bitwise_and_(_LOW_BIT_OF_BYTES)
    # In each byte, without carries: 0 becomes 1, and 1 becomes 255, which is -1.
    return bits.mul_(0xFE).bitwise_xor_(_LOW_BIT_OF_BYTES).view(torch.int8).flatten(-2)


def uses_kernels(device: torch.device) -> bool:
    return device.type == "cpu" and kernels.available()


def perturber(key: Key, words: int, device: torch.device) -> Perturb:
    """Return a function that perturbs weights on ``device`` along the first ``words`` words of ``key``'s direction."""
    if uses_kernels(device):
        return lambda weights, first, step, out: kernels.perturb(weights, key, first, step, out=out)
    # The words take 1/32 of the weights' memory but the signs take 1/4, so signs are expanded in chunks.
    return partial(_perturb_in_torch, direction_words([key], 0, words, device))


def _perturb_in_torch(words: Tensor, weights: Tensor, first: int, step: float, out: Tensor) -> None:
    block = block_words(WORDS_AT_ONCE, weights.device)
    for at in range(0, len(weights) // SIGNS_PER_WORD, block):
        chunk = slice(at * SIGNS_PER_WORD, (at + block) * SIGNS_PER_WORD)
        target = out[chunk]
        target.copy_(signs_of(words[:, first + at : first + at + len(target) // SIGNS_PER_WORD])[0])
        torch.add(weights[chunk], target, alpha=step, out=target)


def _shifted_right(words: Tensor, bits: int) -> Tensor:
    """Shift right logically. Torch's shift is arithmetic and would copy the sign bit."""
    return (words >> bits).bitwise_and_((1 << (64 - bits)) - 1)
