"""Carrying out a lookup in a hash table, whoever its nodes are and however they are asked.

Owns the tasks that ask side by side, and the end of the search; whom to ask is ``gossip.discovery.dht.lookup``'s.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.gossip.discovery.dht.lookup import Lookup
from gossamer.p2p.transport import PeerRecord


async def look_up(
    lookup: Lookup, ask: Callable[[PeerRecord], Awaitable[Sequence[PeerRecord] | None]], *, timeout_s: float
) -> list[PeerRecord]:
    """The closest that have answered, after ``timeout_s`` at most.

    ``ask(record)``: whom that node names, or None where it has not answered.
    """

    async def ask_one(record: PeerRecord) -> None:
        named = await ask(record)
        if named is None:
            lookup.failed(record.peer)
        else:
            lookup.answered(record.peer, named)
        ask_next()

    def ask_next() -> None:
        while (record := lookup.next()) is not None:
            nursery.start_soon(ask_one, record)

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            ask_next()
    return lookup.closest()
