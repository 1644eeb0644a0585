"""Run the queries of a ``Lookup`` concurrently. Used for both Gossamer's DHT and the public one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.gossip.discovery.dht.lookup import Lookup
from gossamer.p2p.transport import PeerInfo


async def run_lookup(
    lookup: Lookup, ask: Callable[[PeerInfo], Awaitable[Sequence[PeerInfo] | None]], *, timeout_s: float
) -> list[PeerInfo]:
    """Run ``lookup`` for at most ``timeout_s``, and return the closest peers that answered.

    ``ask(record)`` queries one node and returns its contacts, or None if it did not answer.
    """

    async def ask_one(record: PeerInfo) -> None:
        contacts = await ask(record)
        if contacts is None:
            lookup.failed(record.peer)
        else:
            lookup.answered(record.peer, contacts)
        ask_next()

    def ask_next() -> None:
        while (record := lookup.next()) is not None:
            nursery.start_soon(ask_one, record)

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            ask_next()
    return lookup.closest()
