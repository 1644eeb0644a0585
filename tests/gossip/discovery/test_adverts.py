"""Adverts: validation, eviction from the table, and exchange between nodes."""

import base64
import random
from collections.abc import Callable

import msgspec
import pytest
import trio
from trio.testing import MockClock

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.advert_table import (
    ADVERT_LIFETIME_S,
    ADVERT_LIFETIME_S_MAX,
    ADVERTS_HELD_MAX,
    ADVERTS_PER_RUN_MAX,
    ADVERTS_PER_SOURCE_MAX,
    REPLY_BYTES_MAX,
    AdvertTable,
    source_of,
)
from gossamer.gossip.discovery.adverts import ASK_S, FIRST_ASK_S, RENEW_S, AdvertExchange, fetch_adverts
from gossamer.gossip.discovery.messages import (
    ADVERT_BYTES_MAX,
    ADVERTS_PER_REPLY_MAX,
    ADVERTS_PROTOCOL,
    Adverts,
    WantAdverts,
)
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.gossip.reputation import SCORE_MAX
from gossamer.netsim.world.network import SimHost, address_of, open_sim_network
from gossamer.p2p.identity.advert import (
    ABOUT_CHARS_MAX,
    ADDRESSES_MAX,
    Advert,
    AdvertClaim,
    AdvertRefused,
    sign_advert,
)
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.p2p.transport import PeerInfo
from tests.gossip.world import IDENTITIES, swarm_of

ALICE, BOB, CAROL = IDENTITIES[:3]
NOW_S = 1_700_000_000.0
LOCAL = Identity.generate()


def advert_of(
    run: int = 0, signer: Identity = ALICE, expires_s: float = ADVERT_LIFETIME_S, **more: object
) -> Advert:
    fields = {
        "name": f"run-{run}",
        "about": "",
        "run": f"{run:064x}",
        "parameters": 1,
        "addresses": [f"{address_of(signer.peer)}/p2p/{signer.peer}"],
        "expires_unix_s": int(NOW_S + expires_s),
    }
    return sign_advert(signer, AdvertClaim(**fields | more))  # type: ignore[arg-type]


def line_of(*given: object, **more: object) -> bytes:
    return advert_of(*given, **more).line().encode()  # type: ignore[arg-type]


def new_table() -> AdvertTable:
    return AdvertTable(signer=LOCAL, limits=DEFAULT_LIMITS, rng=random.Random(1))


def put(table: AdvertTable, line: bytes, source: str = "a", *, now_s: float = NOW_S) -> None:
    table.put(line, source, now_unix_s=now_s)


def stored(table: AdvertTable, count: int = ADVERTS_PER_REPLY_MAX, *, now_s: float = NOW_S) -> set[bytes]:
    return set(table.sample(None, count, now_unix_s=now_s))


def test_latest_advert_per_peer_and_run_is_stored_until_it_expires() -> None:
    table = new_table()
    for expires_s in (60, 90, 30):
        put(table, line_of(expires_s=expires_s))
    put(table, line_of(signer=BOB, expires_s=50))
    assert stored(table) == {line_of(expires_s=90), line_of(signer=BOB, expires_s=50)}
    assert stored(table, now_s=NOW_S + 50) == {line_of(expires_s=90)}
    assert stored(table, now_s=NOW_S + 90) == set()
    assert len(table) == 0


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"nonsense", "malformed"),
        (line_of().replace(b"run-0", b"run-1"), "signature"),
        (line_of().replace(ALICE.peer.encode(), BOB.peer.encode()), "signature"),
        (line_of(expires_s=0), "expired"),
        (line_of(expires_s=ADVERT_LIFETIME_S_MAX + 3600), "expired"),
        (line_of(addresses=[f"/ip4/0.0.0.0/tcp/4100/p2p/{ALICE.peer}"]), "malformed"),
        (line_of(addresses=[f"/ip4/45.1.0.7/tcp/4100/p2p/{'Q' * 46}"]), "malformed"),
    ],
)
def test_invalid_advert_is_not_stored(line: bytes, reason: str) -> None:
    table = new_table()
    with pytest.raises(AdvertRefused) as refused:
        put(table, line)
    assert (refused.value.reason, len(table)) == (reason, 0)


def test_own_advert_is_not_stored() -> None:
    table = new_table()
    put(table, line_of(signer=LOCAL))
    assert len(table) == 0


def test_source_fills_at_most_a_quarter_and_large_sources_yield_to_others() -> None:
    table = new_table()
    for run in range(ADVERTS_PER_SOURCE_MAX + 5):
        put(table, line_of(run), "flood")
    assert len(table) == ADVERTS_PER_SOURCE_MAX
    # A newer version of a stored advert is accepted, and still counts against the original source.
    put(table, line_of(0, expires_s=ADVERT_LIFETIME_S + 60), "honest")
    put(table, line_of(999), "flood")
    assert line_of(0, expires_s=ADVERT_LIFETIME_S + 60) in stored(table)
    assert len(table) == ADVERTS_PER_SOURCE_MAX
    for run in range(1000, 1000 + ADVERTS_HELD_MAX):
        put(table, line_of(run), f"flood-{run % 3}")
    assert len(table) == ADVERTS_HELD_MAX
    for run in range(2000, 2020):
        put(table, line_of(run), "honest")
    assert len(table) == ADVERTS_HELD_MAX
    assert {line_of(run) for run in range(2000, 2020)} < stored(table)


def test_adverts_of_one_run_are_limited_and_shared_among_sources() -> None:
    table = new_table()
    signers = [Identity.generate() for _ in range(ADVERTS_PER_RUN_MAX + 5)]
    liars, honest = signers[: ADVERTS_PER_RUN_MAX + 2], signers[ADVERTS_PER_RUN_MAX + 2 :]
    for signer in liars:
        put(table, line_of(signer=signer), "liar")
    for number, signer in enumerate(honest):
        put(table, line_of(signer=signer), f"source-{number}")
    assert len(table) == ADVERTS_PER_RUN_MAX
    assert {line_of(signer=signer) for signer in honest} < stored(table)


def test_reply_starts_with_the_own_advert_and_is_bounded() -> None:
    table = new_table()
    # The largest possible advert: every field has its maximum encoded size.
    where = f"/ip6/{'1111:' * 7}1111/tcp/41000/p2p/{BOB.peer}/p2p-circuit/p2p/{ALICE.peer}"
    large = {"about": "\x01" * ABOUT_CHARS_MAX, "addresses": [where] * ADDRESSES_MAX, "parameters": 2**53}
    for run in range(ADVERTS_HELD_MAX):
        put(table, line_of(run, name=f"{run:048}", **large), f"{run % 8}")
    own = line_of(signer=LOCAL)
    assert table.sample(advert_of(signer=LOCAL), 1, now_unix_s=NOW_S) == [own]
    few = [table.sample(advert_of(signer=LOCAL), 4, now_unix_s=NOW_S) for _ in range(2)]
    assert [len(lines) for lines in few] == [4, 4]
    assert few[0][1:] != few[1][1:]
    lines = table.sample(advert_of(signer=LOCAL), ADVERTS_PER_REPLY_MAX, now_unix_s=NOW_S)
    assert lines[0] == own
    assert max(map(len, lines)) <= ADVERT_BYTES_MAX
    assert REPLY_BYTES_MAX - ADVERT_BYTES_MAX < sum(map(len, lines)) <= REPLY_BYTES_MAX


def test_peers_in_one_address_range_are_one_source() -> None:
    assert source_of(ALICE.peer, "45.1.0.7") == source_of(BOB.peer, "45.1.9.9")
    assert source_of(ALICE.peer, "45.2.0.7") != source_of(BOB.peer, "45.1.9.9")
    assert source_of(ALICE.peer, "192.168.1.7") != source_of(BOB.peer, "192.168.1.8")
    assert source_of(ALICE.peer, None) == source_of(BOB.peer, None)


# --- between nodes --------------------------------------------------------------------------------------------


def exchange_on(
    host: SimHost, signer: Identity, own: Callable[[], Advert | None] = lambda: None, *known: Identity
) -> AdvertExchange:
    records = [PeerInfo(each.peer, (address_of(each.peer),)) for each in known]
    return AdvertExchange(
        swarm_of(host, signer, rng=random.Random(2)),
        transient=TransientConnections(host, inbound_max=0),
        wall_time_s=lambda: NOW_S + trio.current_time(),
        own=own,
        known=lambda: records,
    )


async def test_adverts_spread_by_requests_and_are_renewed(autojump_clock: MockClock) -> None:
    def own() -> Advert:
        return advert_of(expires_s=ADVERT_LIFETIME_S + trio.current_time())

    async with (
        open_sim_network(random.Random(1)) as network,
        network.open_host(ALICE.peer) as first,
        network.open_host(BOB.peer) as second,
        network.open_host(CAROL.peer) as third,
        open_service_nursery() as nursery,
    ):
        exchanges = [
            exchange_on(first, ALICE, own),
            exchange_on(second, BOB, lambda: None, ALICE),
            exchange_on(third, CAROL, lambda: None, BOB),
        ]
        for exchange in exchanges:
            nursery.start_soon(exchange.run)
        await trio.sleep(FIRST_ASK_S * 2 + ASK_S * 2)
        # The third node never connected to the first, and no connection stays open.
        (line,) = exchanges[2].sample()
        before = msgspec.json.decode(line, type=Advert)
        assert before.peer == ALICE.peer
        assert third.peers() == second.peers() == frozenset()
        await trio.sleep(RENEW_S + 3 * ASK_S)
        (line,) = exchanges[2].sample()
        assert msgspec.json.decode(line, type=Advert).claim.expires_unix_s > before.claim.expires_unix_s


async def test_forged_advert_is_penalized_and_the_rest_of_the_reply_ignored(
    autojump_clock: MockClock,
) -> None:
    forged = msgspec.structs.replace(advert_of(1), signature=base64.b64encode(bytes(64)).decode())

    async def answer(peer: object, request: WantAdverts) -> Adverts:
        good = [line_of(0), line_of(2, expires_s=-1)]
        return Adverts(adverts=[*good, forged.line().encode(), forged.line().encode(), line_of(3)])

    async with (
        open_sim_network(random.Random(1)) as network,
        network.open_host(ALICE.peer) as liar,
        network.open_host(BOB.peer) as host,
        open_service_nursery() as nursery,
    ):
        serve_calls(
            liar,
            ADVERTS_PROTOCOL,
            WantAdverts,
            answer,
            limits=DEFAULT_LIMITS,
            on_malformed=lambda peer, error: None,
        )
        exchange = exchange_on(host, BOB, lambda: None, ALICE)
        nursery.start_soon(exchange.run)
        await trio.sleep(FIRST_ASK_S * 2)
        assert exchange.sample() == [line_of(0)]
        assert exchange._reputation.refusals == {"signature": 1}
        assert 0 < exchange._reputation.score(ALICE.peer) < SCORE_MAX
        # A reply with more adverts than requested is rejected.
        await host.connect(PeerInfo(ALICE.peer, (address_of(ALICE.peer),)))
        with pytest.raises(MalformedMessage, match="were asked for"):
            await fetch_adverts(host, ALICE.peer, 4)
