"""Memoize pure work that every simulated machine would otherwise repeat.

Every member parses the same heartbeat, encodes the same claim to verify its signature, and decodes the same
body. The results are immutable, so members share them; otherwise a thousand members would hold a million
heartbeats. Every receiver still decodes all other messages and validates every register and its signature.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator

import msgspec

from gossamer.common import cbor
from gossamer.gossip.membership import envelopes, register_table
from gossamer.gossip.membership.envelopes import decode_entry, decode_envelope, signed_payload
from gossamer.netsim.world.patching import replace_function

REGISTER_CACHE_SIZE = 1 << 14
"""Registers that are in use outlive this cache, in the tables that hold them."""
ENCODING_CACHE_SIZE = 1 << 10
"""More than the number of messages in flight. A full cache is cleared, which only costs some re-encoding."""


@contextlib.contextmanager
def memoize_registers() -> Iterator[None]:
    """Within the block, equal registers share one object, as do their claims and bodies."""
    cached = functools.lru_cache(maxsize=REGISTER_CACHE_SIZE)
    functions: list[Callable[..., object]] = [decode_envelope, signed_payload, decode_entry]
    with contextlib.ExitStack() as stack:
        for function in functions:
            stack.enter_context(replace_function(function, cached(function), register_table))
        yield


@contextlib.contextmanager
def trust_own_encodings() -> Iterator[None]:
    """Within the block, skip the canonical-encoding check for bytes that this process encoded from the same type."""
    encode, encodes_to = cbor.encode, cbor._encodes_to
    made: dict[bytes, type[msgspec.Struct]] = {}

    def remembering(message: msgspec.Struct) -> bytes:
        data = encode(message)
        if len(made) == ENCODING_CACHE_SIZE:
            made.clear()
        made[data] = type(message)
        return data

    def known(message: msgspec.Struct, data: bytes) -> bool:
        return made.get(data) is type(message) or encodes_to(message, data)

    with (
        replace_function(encode, remembering, cbor, envelopes, register_table),
        replace_function(encodes_to, known, cbor),
    ):
        yield
