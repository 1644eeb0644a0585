"""Addresses that stand for others: ``/dnsaddr/NAME`` is whatever the TXT records of ``_dnsaddr.NAME`` say.

Owns the questions to the name server, and how many of them one address may cost
(https://github.com/multiformats/multiaddr/blob/master/protocols/DNSADDR.md).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio
from dns.asyncresolver import Resolver
from dns.exception import DNSException

DNSADDR = "/dnsaddr/"
PREFIX = "dnsaddr="
NAMES_MAX = 16
"""Questions for one address: a name may lead to others."""
RECORDS_MAX = 64
"""Of one name."""
LOOK_UP_S = 5.0

TextRecords = Callable[[str], Awaitable[list[str]]]


async def text_records(name: str) -> list[str]:
    """The TXT records of ``name``; none where there are none, or nobody answers."""
    try:
        # Made anew each time: the machine may be in another network by now, with another name server.
        answer = await Resolver().resolve(name, "TXT", lifetime=LOOK_UP_S)
    except (DNSException, OSError):
        return []
    return [b"".join(record.strings).decode(errors="replace") for record in answer]


async def addresses_behind(address: str, look_up: TextRecords = text_records) -> list[str]:
    """What ``address`` stands for, itself where it is of another kind.

    Where it ends in ``/p2p/`` and a peer's id, only addresses of that peer.
    """
    _, _, peer = address.partition("/p2p/")
    waiting, found = [address], []
    asked: set[str] = set()
    with trio.move_on_after(2 * LOOK_UP_S):
        while waiting:
            each = waiting.pop(0)
            if not each.startswith(DNSADDR):
                found.append(each)
                continue
            name = each.removeprefix(DNSADDR).partition("/")[0]
            if name in asked or len(asked) >= NAMES_MAX:
                continue
            asked.add(name)
            records = (await look_up(f"_dnsaddr.{name}"))[:RECORDS_MAX]
            told = [record.removeprefix(PREFIX) for record in records if record.startswith(PREFIX)]
            waiting += [text for text in told if text.endswith(f"/p2p/{peer}") or not peer]
    return found
