"""Find public runs and their members through the public libp2p DHT, using throwaway keys.

Providers are only hints, and are asked for adverts like any other peer. To filter out finished runs, a run
counts as live only if a member serves its own advert, or a member named in a forwarded advert accepts a
connection. The DHT nodes that answer are remembered on ``disk``.
"""

from collections.abc import Sequence

import trio

from gossamer.common.errors import GossamerError, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import parse_peer_address
from gossamer.gossip.discovery.advert_table import ADVERTS_PER_SOURCE_MAX
from gossamer.gossip.discovery.adverts import fetch_adverts
from gossamer.gossip.discovery.public.bootstrap import IF_SILENT, known_public_nodes, resolve_bootstrap_peers
from gossamer.gossip.discovery.public.dht_client import PublicDhtClient
from gossamer.gossip.disk import Disk
from gossamer.p2p.identity.advert import Advert, AdvertRefused, read_advert
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.kad_messages import content_key
from gossamer.p2p.libp2p.transport import open_libp2p, open_public_transport
from gossamer.p2p.transport import PeerInfo, Transport

PUBLIC_RUNS = content_key(b"gossamer/public-runs/1")
"""The key that the members of all public runs provide."""
SEARCH_S = 40.0
CONCURRENT_REQUESTS = 32
ASK_S = 8.0  # The timeout for fetching one provider's adverts, including the dial.
ADVERTS_MAX = 512
TRIED_PER_RUN = 4
"""The number of members dialled before a run counts as finished."""
LIMITS = Limits(dial_timeout_s=5.0)


def key_of_run(run: bytes) -> bytes:
    """Return the key that members of ``run`` provide. It does not reveal the run id."""
    return content_key(b"gossamer/public-run/1\0" + run)


async def find_members(
    bootstrap_peers: Sequence[str], run: bytes, count: int, disk: Disk | None = None
) -> list[str]:
    """Return up to ``count`` ``ADDRESS/p2p/PEER`` addresses of members of ``run``. Raises PeerUnreachable."""
    providers: list[PeerInfo] = []
    async with open_public_transport(Identity.generate()) as public_transport:
        known = await resolve_bootstrap_peers(bootstrap_peers)
        client = PublicDhtClient(providers.append, known_public_nodes(disk, bootstrap_peers))
        nodes = await client.find(public_transport, known, key_of_run(run), providers.append)
    _check_answered([*nodes, *providers], bootstrap_peers)
    return [f"{address}/p2p/{info.peer}" for info in providers for address in info.addresses][:count]


async def find_adverts(
    bootstrap_peers: Sequence[str], *, now_unix_s: float, disk: Disk | None = None
) -> list[Advert]:
    """Return the adverts of live public runs. Raises PeerUnreachable if no DHT node answers."""
    async with (
        open_public_transport(Identity.generate()) as public_transport,
        open_libp2p(Identity.generate(), listen=[], limits=LIMITS) as transport,
    ):
        search = _AdvertSearch(transport, now_unix_s)
        others: list[PeerInfo] = []
        nodes: list[PeerInfo] = []
        with trio.move_on_after(SEARCH_S):
            async with trio.open_nursery() as nursery:

                def ask(info: PeerInfo) -> None:
                    nursery.start_soon(search.ask, info)

                def ask_other(info: PeerInfo) -> None:
                    others.append(info)
                    ask(info)

                known = await resolve_bootstrap_peers(bootstrap_peers)
                client = PublicDhtClient(ask_other, known_public_nodes(disk, bootstrap_peers))
                nodes += await client.find(public_transport, known, PUBLIC_RUNS, ask)
            await search.probe_unconfirmed_runs()
    if not search.result():  # The timeout may have cancelled a lookup that had answers.
        _check_answered([*nodes, *others], bootstrap_peers)
    return search.result()


def _check_answered(answered: Sequence[PeerInfo], bootstrap_peers: Sequence[str]) -> None:
    if not answered:
        raise PeerUnreachable(
            "no node of the public DHT answers",
            why=f"tried: {', '.join(bootstrap_peers[:3])}",
            fix=[*IF_SILENT, "or join with an invite"],
        )


class _AdvertSearch:
    def __init__(self, transport: Transport, now_unix_s: float) -> None:
        self._transport = transport
        self._now_unix_s = now_unix_s
        self._asking = trio.Semaphore(CONCURRENT_REQUESTS)
        self._adverts: dict[tuple[str, str], Advert] = {}  # By (run, peer).
        self._live_runs: set[str] = set()

    async def ask(self, provider: PeerInfo) -> None:
        async with self._asking:
            with trio.move_on_after(ASK_S):
                try:
                    await self._transport.connect(provider)
                    lines = await fetch_adverts(self._transport, provider.peer, ADVERTS_PER_SOURCE_MAX)
                    for line in lines:
                        self._add(read_advert(line, self._now_unix_s), provider)
                except GossamerError, AdvertRefused:
                    pass  # After an invalid or expired advert, the provider's remaining ones are ignored.
            await self._transport.disconnect(provider.peer, "asked")

    def _add(self, advert: Advert, provider: PeerInfo) -> None:
        if advert.peer == provider.peer:
            self._live_runs.add(advert.claim.run)
        elif len(self._adverts) >= ADVERTS_MAX:
            return
        self._adverts[advert.claim.run, advert.peer] = advert

    async def probe_unconfirmed_runs(self) -> None:
        """Dial members of the runs that are known only from forwarded adverts."""
        async with trio.open_nursery() as nursery:
            for run in {run for run, _ in self._adverts} - self._live_runs:
                nursery.start_soon(self._try_members, run)

    async def _try_members(self, run: str) -> None:
        adverts = [advert for (advert_run, _), advert in self._adverts.items() if advert_run == run]
        addresses = dict.fromkeys(address for advert in adverts for address in advert.claim.addresses)
        for text in list(addresses)[:TRIED_PER_RUN]:
            async with self._asking:
                try:
                    peer, address = parse_peer_address(text, chars_max=LIMITS.address_chars_max)
                    await self._transport.connect(PeerInfo(peer, (address,)))
                except GossamerError:
                    continue
                await self._transport.disconnect(peer, "it is there")
                self._live_runs.add(run)
                return

    def result(self) -> list[Advert]:
        return [advert for (run, _), advert in self._adverts.items() if run in self._live_runs]
