"""Multiaddrs as bytes, the form in which the protocols of libp2p carry them.

Owns the way there and back, for addresses of any kind. Whether one can be dialled, others decide.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from multiaddr import Multiaddr
from multiaddr.exceptions import BinaryParseError

PACKED_BYTES_MAX = 256
"""Of one address; the longest in use, through a relay with certificates in it, have 200."""


def packed(address: str) -> bytes:
    """``address``, which is valid."""
    data: bytes = Multiaddr(address).to_bytes()
    return data


def unpacked(addresses: Iterable[bytes], count: int) -> tuple[str, ...]:
    """The texts of the first ``count`` of a stranger's addresses; those that are none, or too long, are left out."""
    texts = []
    for data in list(addresses)[:count]:
        if 0 < len(data) <= PACKED_BYTES_MAX:
            with contextlib.suppress(BinaryParseError):
                texts.append(str(Multiaddr(data)))
    return tuple(texts)


def normal(address: str) -> str:
    """``address`` with peer ids in base58, as everywhere here. Raises ValueError where it is none."""
    return str(Multiaddr(address))
