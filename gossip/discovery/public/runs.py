"""Public runs, as the public hash table of libp2p leads to them: its keys, and a search by who is no member of any.

Owns which keys members of a public run provide, and what a search believes. Providers are hints, and are asked for
adverts of swarms like any other peer. One that a member says of itself shows that its run is up. Of a run that others
tell of, one of the members named has to prove that it is there, so that runs which are over are not found.

The one who searches shows its IP address to those it asks, and keys made for the occasion.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from gossamer.common.errors import GossamerError, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import parse_peer_address
from gossamer.gossip.discovery.advert_table import ADVERTS_PER_GIVER_MAX
from gossamer.gossip.discovery.adverts import fetch_adverts
from gossamer.gossip.discovery.public.bootstrap import look_up_entrances
from gossamer.gossip.discovery.public.dht_client import PublicTable
from gossamer.p2p.identity.advert import Advert, AdvertRefused, read_advert
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.kad_messages import content_key
from gossamer.p2p.libp2p.public_transport import open_abroad
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerRecord, Transport

PUBLIC_RUNS = content_key(b"gossamer/public-runs/1")
"""Provided by members of all public runs."""
SEARCH_S = 40.0
ASKED_AT_ONCE = 32
ASK_S = 8.0
"""From the dial to the adverts."""
HELD_MAX = 512
TRIED_PER_RUN = 4
"""Members of a run that are tried before it counts as over."""
LIMITS = Limits(dial_timeout_s=5.0)


def key_of_run(run: bytes) -> bytes:
    """What members of ``run`` provide. It does not tell which run that is."""
    return content_key(b"gossamer/public-run/1\0" + run)


async def find_members(entrances: Sequence[str], run: bytes, count: int) -> list[str]:
    """Addresses of up to ``count`` members of ``run``, with their ids. Raises PeerUnreachable."""
    found: list[PeerRecord] = []
    async with open_abroad(Identity.generate()) as abroad:
        table = PublicTable(found.append)
        nodes = await table.find(abroad, await look_up_entrances(entrances), key_of_run(run), found.append)
    _check_entered([*nodes, *found], entrances)
    return [f"{address}/p2p/{record.peer}" for record in found for address in record.addresses][:count]


async def find_adverts(entrances: Sequence[str], *, now_unix_s: float) -> list[Advert]:
    """Adverts of the public runs that are up. Raises PeerUnreachable where nobody leads to the table."""
    async with (
        open_abroad(Identity.generate()) as abroad,
        open_libp2p(Identity.generate(), listen=[], limits=LIMITS) as transport,
    ):
        search = _Search(transport, now_unix_s)
        others: list[PeerRecord] = []
        nodes: list[PeerRecord] = []
        with trio.move_on_after(SEARCH_S):
            async with trio.open_nursery() as nursery:

                def ask(record: PeerRecord) -> None:
                    nursery.start_soon(search.ask, record)

                def ask_other(record: PeerRecord) -> None:
                    others.append(record)
                    ask(record)

                known = await look_up_entrances(entrances)
                nodes += await PublicTable(ask_other).find(abroad, known, PUBLIC_RUNS, ask)
            await search.try_unseen()
    _check_entered([*nodes, *others], entrances)
    return search.result()


def _check_entered(answered: Sequence[PeerRecord], entrances: Sequence[str]) -> None:
    """Raises PeerUnreachable where nobody has answered, of the table or of Gossamer."""
    if not answered:
        raise PeerUnreachable(
            "no node of the public hash table answers",
            why=f"tried: {', '.join(entrances[:3])}",
            fix="see whether this machine has a way to the internet: gossamer doctor    or join by an invite",
        )


class _Search:
    """What providers tell, over ``transport``."""

    def __init__(self, transport: Transport, now_unix_s: float) -> None:
        self._transport = transport
        self._now_unix_s = now_unix_s
        self._asking = trio.Semaphore(ASKED_AT_ONCE)
        self._held: dict[tuple[str, str], Advert] = {}
        """By run and peer."""
        self._up: set[str] = set()
        """Runs of which a member was there."""

    async def ask(self, provider: PeerRecord) -> None:
        """Hold the adverts that one peer tells, if it is there."""
        async with self._asking:
            with trio.move_on_after(ASK_S):
                try:
                    await self._transport.connect(provider)
                    lines = await fetch_adverts(self._transport, provider.peer, ADVERTS_PER_GIVER_MAX)
                    for line in lines:
                        self._hold(read_advert(line, self._now_unix_s), provider)
                except (GossamerError, AdvertRefused):
                    pass  # Whoever tells one that is none, or old, is not listened to any further.
            await self._transport.disconnect(provider.peer, "asked")

    def _hold(self, advert: Advert, provider: PeerRecord) -> None:
        if advert.peer == provider.peer:
            self._up.add(advert.claim.run)
        elif len(self._held) >= HELD_MAX:
            return
        self._held[advert.claim.run, advert.peer] = advert

    async def try_unseen(self) -> None:
        """Dial members of the runs that only others have told of."""
        async with trio.open_nursery() as nursery:
            for run in {run for run, _ in self._held} - self._up:
                nursery.start_soon(self._try_members, run)

    async def _try_members(self, run: str) -> None:
        adverts = [advert for (of, _), advert in self._held.items() if of == run]
        addresses = dict.fromkeys(address for advert in adverts for address in advert.claim.addresses)
        for text in list(addresses)[:TRIED_PER_RUN]:
            async with self._asking:
                try:
                    peer, address = parse_peer_address(text, chars_max=LIMITS.address_chars_max)
                    await self._transport.connect(PeerRecord(peer, (address,)))
                except GossamerError:
                    continue
                await self._transport.disconnect(peer, "it is there")
                self._up.add(run)
                return

    def result(self) -> list[Advert]:
        """Of the runs that are up."""
        return [advert for (run, _), advert in self._held.items() if run in self._up]
