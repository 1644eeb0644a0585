"""Conversion between text multiaddrs and the binary form that libp2p's protocols carry."""

import contextlib
from collections.abc import Iterable

from multiaddr import Multiaddr
from multiaddr.exceptions import BinaryParseError

PACKED_BYTES_MAX = 256
"""Maximum size of one binary multiaddr. The longest in use, relay addresses with certificate hashes, have 200 bytes."""


def pack_address(address: str) -> bytes:
    data: bytes = Multiaddr(address).to_bytes()
    return data


def unpack_addresses(addresses: Iterable[bytes], count: int) -> tuple[str, ...]:
    """Decode the first ``count`` of some untrusted multiaddrs, skipping invalid and oversized ones."""
    texts = []
    for data in list(addresses)[:count]:
        if 0 < len(data) <= PACKED_BYTES_MAX:
            with contextlib.suppress(BinaryParseError):
                texts.append(str(Multiaddr(data)))
    return tuple(texts)


def normalize_address(address: str) -> str:
    """Return ``address`` with its peer ids in base58. Raises ValueError if it is not a multiaddr."""
    return str(Multiaddr(address))
