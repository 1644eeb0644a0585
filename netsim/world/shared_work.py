"""What the machines of one world share that machines in life cannot: work whose result they would all come to.

A heartbeat reaches every member, and each opens the same bytes, encodes the same claim to verify its signature and
decodes the same body. These are pure functions, and what they give is immutable, so a simulation does it once: a
thousand members would otherwise hold a million heartbeats. All else that is received is decoded by everyone who
receives it, and every notice is checked, its signature included, by everyone.

Whoever decodes a message encodes it again, to see that nobody sent another form of it. Bytes that this very process has
made from a message of that type are known to be what they should.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator

import msgspec

from gossamer.common import cbor
from gossamer.gossip.membership import envelopes, register_table

NOTICES_KEPT = 1 << 14
"""Notices of which is remembered what they gave; what is in use lasts longer, in the tables that hold it."""
SHARED = ("open_notice", "claim_of", "read_notice")
ENCODINGS_KEPT = 1 << 10
"""More than there are messages on their way. Then all are forgotten, which costs a moment's encoding."""


@contextlib.contextmanager
def notices_worked_out_once() -> Iterator[None]:
    """Within the block, equal notices are one object, and so are their claims and bodies."""
    names = vars(register_table)
    honest = {name: names[name] for name in SHARED}
    names.update({name: functools.lru_cache(maxsize=NOTICES_KEPT)(honest[name]) for name in SHARED})
    try:
        yield
    finally:
        names.update(honest)


@contextlib.contextmanager
def own_encodings_known() -> Iterator[None]:
    """Within the block, what was encoded here is not encoded once more where it is decoded."""
    encode, encodes_to = cbor.encode, cbor._encodes_to
    made: dict[bytes, type[msgspec.Struct]] = {}

    def remembering(message: msgspec.Struct) -> bytes:
        data = encode(message)
        if len(made) == ENCODINGS_KEPT:
            made.clear()
        made[data] = type(message)
        return data

    def known(message: msgspec.Struct, data: bytes) -> bool:
        return made.get(data) is type(message) or encodes_to(message, data)

    modules = vars(cbor), vars(envelopes), vars(register_table)
    for names in modules:
        names["encode"] = remembering
    vars(cbor)["_encodes_to"] = known
    try:
        yield
    finally:
        for names in modules:
            names["encode"] = encode
        vars(cbor)["_encodes_to"] = encodes_to
