"""Searching for public runs finds live runs, leaves out finished ones, and ends in bounded time."""

import contextlib
from collections.abc import AsyncIterator, Sequence

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.messages import ADVERTS_PROTOCOL, Adverts, WantAdverts
from gossamer.gossip.discovery.public import runs
from gossamer.gossip.discovery.public.bootstrap import known_public_nodes, resolve_bootstrap_peers
from gossamer.gossip.discovery.public.dht_client import PublicDhtClient
from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS, find_adverts, find_members, key_of_run
from gossamer.p2p.identity.advert import Advert, AdvertClaim, sign_advert
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p, open_public_transport
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.p2p.transport import PeerId, PeerInfo, Transport
from tests.gossip.world import MemoryDisk
from tests.p2p.libp2p.kad_nodes import open_nodes

NOW, SOON = 1_000_000_000, 1_000_001_000
RUN = b"r" * 32


def advert(signer: Identity, name: str, address: str, run: str = RUN.hex()) -> Advert:
    claim = AdvertClaim(name=name, about="", run=run, parameters=1, addresses=[address], expires_unix_s=SOON)
    return sign_advert(signer, claim)


def serve_adverts(transport: Transport, lines: Sequence[bytes]) -> None:
    async def answer(peer: PeerId, request: WantAdverts) -> Adverts:
        await trio.lowlevel.checkpoint()
        return Adverts(adverts=list(lines))

    serve_calls(
        transport, ADVERTS_PROTOCOL, WantAdverts, answer, limits=Limits(), on_malformed=lambda *_: None
    )


@contextlib.asynccontextmanager
async def member(
    bootstrap: str, others: Sequence[Advert] = (), name: str = "ours"
) -> AsyncIterator[Identity]:
    """Run a member that publishes ``RUN`` and serves its own advert and ``others``."""
    identity = Identity.generate()
    async with open_libp2p(identity, listen=["/ip4/127.0.0.1/tcp/0"]) as transport:
        address = f"{transport.local.addresses[0]}/p2p/{identity.peer}"
        serve_adverts(
            transport, [each.line().encode() for each in (advert(identity, name, address), *others)]
        )
        async with open_public_transport(identity) as public_transport:
            table, known = PublicDhtClient(print), await resolve_bootstrap_peers([bootstrap])
            for key in (PUBLIC_RUNS, key_of_run(RUN)):
                holders = await table.find(public_transport, known, key, lambda record: None)
                assert await table.provide(public_transport, key, holders, transport.local.addresses)
        yield identity


async def test_live_runs_are_found_and_finished_runs_are_not() -> None:
    ghost, living = Identity.generate(), Identity.generate()
    async with (
        open_nodes(3) as nodes,
        open_libp2p(living, listen=["/ip4/127.0.0.1/tcp/0"]) as there,
    ):
        others = [
            advert(ghost, "over", f"/ip4/127.0.0.1/tcp/9/p2p/{ghost.peer}", "0" * 64),
            advert(living, "theirs", f"{there.local.addresses[0]}/p2p/{living.peer}", "1" * 64),
        ]
        bootstrap = nodes[0].address
        async with member(bootstrap) as gone:
            pass
        async with member(bootstrap, others) as identity:
            found = await find_adverts([bootstrap], now_unix_s=NOW)
            assert {(each.claim.name, each.peer) for each in found} == {
                ("ours", identity.peer),
                ("theirs", living.peer),
            }
            addresses = await find_members([bootstrap], RUN, 16)
            assert {each.rpartition("/")[2] for each in addresses} == {identity.peer, gone.peer}
        assert await find_adverts([bootstrap], now_unix_s=NOW) == []


async def test_gossamer_node_among_the_bootstrap_peers_is_also_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    identity = Identity.generate()
    async with open_libp2p(identity, listen=["/ip4/127.0.0.1/tcp/0"]) as transport:
        address = f"{transport.local.addresses[0]}/p2p/{identity.peer}"
        serve_adverts(transport, [advert(identity, "ours", address).line().encode(), b"{}"])
        (found,) = await find_adverts([address], now_unix_s=NOW)
        assert found.peer == identity.peer
        assert await find_members([address], RUN, 16) == [address]
    for search in (find_adverts([address], now_unix_s=NOW), find_members([address], RUN, 16)):
        with pytest.raises(PeerUnreachable, match="public DHT"):
            await search
    assert runs.SEARCH_S <= 40


async def test_bootstrap_peers_are_needed_only_once() -> None:
    disk = MemoryDisk()
    async with open_nodes(2) as nodes, member(nodes[0].address) as identity:
        async with open_nodes(1) as (entry,):
            entry._others += await resolve_bootstrap_peers([nodes[0].address])
            bootstrap = [entry.address]
            (address,) = await find_members(bootstrap, RUN, 16, disk)
        assert address.endswith(identity.peer)
        known = known_public_nodes(disk, bootstrap)
        await known.load()
        for _ in range(30):  # Most remembered nodes have gone too.
            known.answered(PeerInfo(Identity.generate().peer, (entry.address.partition("/p2p/")[0],)))
        await known.save()
        assert await find_members(bootstrap, RUN, 16, disk) == [address]
        assert len(await find_adverts(bootstrap, now_unix_s=NOW, disk=disk)) == 1
        other_network = [f"{entry.address.partition('/p2p/')[0]}/p2p/{Identity.generate().peer}"]
        with pytest.raises(PeerUnreachable) as raised:
            await find_members(other_network, RUN, 16, disk)
        assert "--bootstrap /ip4" in raised.value.fix
