"""Resolve ``/dnsaddr/`` addresses (https://github.com/multiformats/multiaddr/blob/master/protocols/DNSADDR.md)."""

from collections.abc import Awaitable, Callable

import trio
from dns.asyncresolver import Resolver
from dns.exception import DNSException

DNSADDR = "/dnsaddr/"
PREFIX = "dnsaddr="
NAMES_MAX = 16
"""Maximum number of DNS queries for one address, since names can refer to other names."""
RECORDS_MAX = 64
LOOKUP_TIMEOUT_S = 5.0

TextRecords = Callable[[str], Awaitable[list[str]]]


async def text_records(name: str) -> list[str]:
    """Return the TXT records of ``name``, or an empty list if the lookup fails."""
    try:
        # Use a new resolver each time, because the machine may have moved to a network with another name server.
        answer = await Resolver().resolve(name, "TXT", lifetime=LOOKUP_TIMEOUT_S)
    except DNSException, OSError:
        return []
    return [b"".join(record.strings).decode(errors="replace") for record in answer]


async def resolve_dnsaddr(address: str, look_up: TextRecords = text_records) -> list[str]:
    """Resolve a dnsaddr recursively, keeping only its own peer if it names one. Other addresses are unchanged."""
    _, _, peer = address.partition("/p2p/")
    resolved: list[str] = []
    queried: set[str] = set()

    async def follow(current: str) -> None:
        if not current.startswith(DNSADDR):
            resolved.append(current)
            return
        name = current.removeprefix(DNSADDR).partition("/")[0]
        if name in queried or len(queried) >= NAMES_MAX:
            return
        queried.add(name)
        for record in (await look_up(f"_dnsaddr.{name}"))[:RECORDS_MAX]:
            if record.startswith(PREFIX) and (record.endswith(f"/p2p/{peer}") or not peer):
                nursery.start_soon(follow, record.removeprefix(PREFIX))

    with trio.move_on_after(2 * LOOKUP_TIMEOUT_S):
        async with trio.open_nursery() as nursery:  # A dead name must not delay the others.
            nursery.start_soon(follow, address)
    return sorted(resolved)
