"""Looking for public runs: who is up is found, what is over is not, and liars cost a search no more than a while."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.messages import ADVERTS_PROTOCOL, Adverts, WantAdverts
from gossamer.gossip.discovery.public import runs
from gossamer.gossip.discovery.public.bootstrap import look_up_entrances
from gossamer.gossip.discovery.public.dht_client import PublicTable
from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS, find_adverts, find_members, key_of_run
from gossamer.p2p.identity.advert import Advert, Claim, sign_advert
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.public_transport import open_abroad
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.p2p.transport import PeerId, Transport
from tests.p2p.libp2p.kad_nodes import open_nodes

NOW, SOON = 1_000_000_000, 1_000_001_000
RUN = b"r" * 32


def advert(signer: Identity, name: str, address: str, run: str = RUN.hex()) -> Advert:
    claim = Claim(name=name, about="", run=run, parameters=1, addresses=[address], expires_unix_s=SOON)
    return sign_advert(signer, claim)


def tell(transport: Transport, lines: Sequence[bytes]) -> None:
    async def answer(peer: PeerId, request: WantAdverts) -> Adverts:
        await trio.lowlevel.checkpoint()
        return Adverts(adverts=list(lines))

    serve_calls(
        transport, ADVERTS_PROTOCOL, WantAdverts, answer, limits=Limits(), on_malformed=lambda *_: None
    )


@contextlib.asynccontextmanager
async def member(entrance: str, others: Sequence[Advert] = (), name: str = "ours") -> AsyncIterator[Identity]:
    """Somebody who has made ``RUN`` public, and tells of it and of ``others``."""
    identity = Identity.generate()
    async with open_libp2p(identity, listen=["/ip4/127.0.0.1/tcp/0"]) as transport:
        address = f"{transport.local.addresses[0]}/p2p/{identity.peer}"
        tell(transport, [each.line().encode() for each in (advert(identity, name, address), *others)])
        async with open_abroad(identity) as abroad:
            table, known = PublicTable(print), await look_up_entrances([entrance])
            for key in (PUBLIC_RUNS, key_of_run(RUN)):
                holders = await table.find(abroad, known, key, lambda record: None)
                assert await table.provide(abroad, key, holders, transport.local.addresses)
        yield identity


async def test_runs_that_are_up_are_found_and_those_that_are_over_are_not() -> None:
    ghost, living = Identity.generate(), Identity.generate()
    async with (
        open_nodes(3) as nodes,
        open_libp2p(living, listen=["/ip4/127.0.0.1/tcp/0"]) as there,
    ):
        others = [
            advert(ghost, "over", f"/ip4/127.0.0.1/tcp/9/p2p/{ghost.peer}", "0" * 64),
            advert(living, "theirs", f"{there.local.addresses[0]}/p2p/{living.peer}", "1" * 64),
        ]
        entrance = nodes[0].address
        async with member(entrance) as gone:
            pass
        async with member(entrance, others) as identity:
            found = await find_adverts([entrance], now_unix_s=NOW)
            assert {(each.claim.name, each.peer) for each in found} == {
                ("ours", identity.peer),
                ("theirs", living.peer),
            }
            addresses = await find_members([entrance], RUN, 16)
            assert {each.rpartition("/")[2] for each in addresses} == {identity.peer, gone.peer}
        assert await find_adverts([entrance], now_unix_s=NOW) == []


async def test_a_node_of_ours_among_the_entrances_is_asked_as_well(monkeypatch: pytest.MonkeyPatch) -> None:
    identity = Identity.generate()
    async with open_libp2p(identity, listen=["/ip4/127.0.0.1/tcp/0"]) as transport:
        address = f"{transport.local.addresses[0]}/p2p/{identity.peer}"
        tell(transport, [advert(identity, "ours", address).line().encode(), b"{}"])
        (found,) = await find_adverts([address], now_unix_s=NOW)
        assert found.peer == identity.peer
        assert await find_members([address], RUN, 16) == [address]
    for search in (find_adverts([address], now_unix_s=NOW), find_members([address], RUN, 16)):
        with pytest.raises(PeerUnreachable, match="no node of the public hash table answers"):
            await search
    assert runs.SEARCH_S <= 40
