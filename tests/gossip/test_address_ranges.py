"""Address ranges, and the address book's defence against an attacker with many addresses in one range."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import DNS_RANGE, LOCAL, most_diverse, range_of
from gossamer.gossip.discovery.address_book import RECONNECT_PEERS_MAX, AddressBook, check_address
from gossamer.p2p.identity.keys import peer_id_of
from tests.gossip.addresses import at
from tests.gossip.world import MemoryDisk

CAPACITY = 12


def peer(number: int):
    return peer_id_of(number.to_bytes(32, "big"))


def small_book(disk: MemoryDisk | None = None) -> AddressBook:
    return AddressBook(
        disk or MemoryDisk(),
        local=peer(10**6),
        limits=Limits(address_book_max=CAPACITY),
        rng=random.Random(1),
    )


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("/ip4/8.8.4.4/tcp/1", "8.8.0.0/16"),
        ("/ip4/8.8.200.1/tcp/99", "8.8.0.0/16"),
        ("/ip6/2a00:1450:4001:80b::200e/tcp/1", "2a00:1450::/32"),
        ("/ip4/192.168.1.1/tcp/1", LOCAL),
        ("/ip4/10.1.2.3/tcp/1", LOCAL),
        ("/ip4/127.0.0.1/tcp/1", LOCAL),
        ("/ip6/fd00::1/tcp/1", LOCAL),
        ("/dns/a.example.org/tcp/1", DNS_RANGE),
        ("/dns4/example.net/tcp/1", DNS_RANGE),
    ],
)
def test_range_of_an_address(address: str, expected: str) -> None:
    assert check_address(address, chars_max=256)
    assert range_of(address) == expected


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 5)), max_size=40), st.integers(0, 10))
def test_most_diverse_covers_as_many_ranges_as_possible(members: list[tuple[int, int]], count: int) -> None:
    candidates = [(peer(number), at(block, number)) for number, block in members]
    chosen = most_diverse(candidates, count)
    first_seen = dict(reversed(candidates))
    assert chosen.items() <= first_seen.items()
    assert len(chosen) == min(count, len(first_seen))
    ranges = {range_of(address) for address in first_seen.values()}
    assert len({range_of(address) for address in chosen.values()}) == min(count, len(ranges))


actions = st.lists(
    st.tuples(
        st.sampled_from(["heartbeat", "hello", "exchange", "bootstrap", "failed", "succeeded"]),
        st.integers(0, 60),
        st.lists(st.integers(0, 8), min_size=1, max_size=3),
    ),
    max_size=120,
)


@given(actions)
@settings(max_examples=200)
def test_range_counts_always_match_the_entries(
    history: list[tuple[str, int, list[int]]],
) -> None:
    book = small_book()
    permanent = set()
    for what, number, blocks in history:
        match what:
            case "failed":
                book.failed(peer(number), "no answer", 0.0)
            case "succeeded":
                book.succeeded(peer(number))
            case _:
                addresses = [at(block, number) for block in blocks]
                book.add(peer(number), addresses, what)  # type: ignore[arg-type]
                if what == "bootstrap" and book.get(peer(number)) is not None:
                    permanent.add(peer(number))
        assert len(book) <= CAPACITY
        assert all(book.get(permanent_peer) is not None for permanent_peer in permanent)
    counted: dict[str, int] = {}
    for entry in book._entries.values():
        for each in {range_of(address) for address in entry.sources}:
            counted[each] = counted.get(each, 0) + 1
    assert dict(book._range_counts) == counted


@given(
    honest=st.integers(1, CAPACITY - 2),
    flood=st.lists(st.integers(0, 10_000), max_size=200),
    failing=st.booleans(),
    claims=st.booleans(),
    data=st.data(),
)
@settings(max_examples=100)
def test_flood_from_one_range_evicts_no_honest_peer(
    honest: int, flood: list[int], *, failing: bool, claims: bool, data: st.DataObject
) -> None:
    """This holds in any arrival order, for offline honest peers, and if the attacker claims further ranges."""
    arrivals = [("honest", number) for number in range(honest)] + [("flood", number) for number in flood]
    book = small_book()
    for kind, number in data.draw(st.permutations(arrivals)):
        if kind == "honest":
            book.add(peer(number), [at(100 + number, number)], "heartbeat")
            if failing:
                book.failed(peer(number), "off for the night", 0.0)
        else:
            also = [at(number % 3, 77)] if claims else []
            book.add(peer(10_000 + number), [at(50, number), *also], "heartbeat")
    for number in range(honest):
        assert book.get(peer(number)) is not None


def test_due_outside_ranges_returns_only_addresses_outside_them() -> None:
    """A peer that claims an address in another range must really be there, or the dial fails."""
    book = small_book()
    book.add(peer(1), [at(1, 1), at(2, 1)], "heartbeat")
    book.add(peer(2), [at(1, 2)], "heartbeat")
    (record,) = book.due(9, exclude=(), now_s=0.0, outside={range_of(at(1, 0))})
    assert (record.peer, record.addresses) == (peer(1), (at(2, 1),))
    assert book.due(9, exclude=(), now_s=0.0, outside={range_of(at(1, 0)), range_of(at(2, 0))}) == []


async def test_reconnect_peers_are_dialled_first_after_a_restart_and_never_evicted() -> None:
    disk = MemoryDisk()
    before = small_book(disk)
    for number in range(8):
        before.add(peer(number), [at(number // 2, number)], "heartbeat")
    # The eight peers are in four ranges, and the oldest peer of each range is chosen.
    before.update_reconnect_peers((peer(number), at(number // 2, number)) for number in range(8))
    await before.save()

    after = small_book(disk)
    await after.load()
    for number in range(100):
        after.add(peer(1000 + number), [at(200, number)], "heartbeat")
        after.failed(peer(1000 + number), "no answer", 0.0)
    reconnect_peers = {peer(number) for number in (0, 2, 4, 6)}
    assert {
        record.peer for record in after.due(RECONNECT_PEERS_MAX, exclude=(), now_s=0.0)
    } == reconnect_peers
    # They survive an incarnation in which the node had no connections.
    after.update_reconnect_peers([])
    await after.save()
    third = small_book(disk)
    await third.load()
    assert {
        record.peer for record in third.due(RECONNECT_PEERS_MAX, exclude=(), now_s=0.0)
    } == reconnect_peers


async def test_number_of_loaded_reconnect_peers_is_bounded() -> None:
    disk = MemoryDisk()
    disk.files["peers.json"] = (
        "["
        + ",".join(
            f'{{"peer":"{peer(n)}","addresses":["{at(n, n)}"],"successes":0,"anchor":"{at(n, n)}"}}'
            for n in range(10)
        )
        + "]"
    ).encode()
    book = small_book(disk)
    await book.load()
    assert len(book._initial_reconnect_peers) == RECONNECT_PEERS_MAX
