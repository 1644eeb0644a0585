"""The address book: validation, dial order, backoff and persistence."""

import random

import pytest

from gossamer.common.errors import AddressError
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.gossip.discovery.address_book import (
    BACKOFF_GONE_MAX_S,
    BACKOFF_MAX_S,
    BACKOFF_PERMANENT_MAX_S,
    FAILURES_MAX,
    MISSING_MAX,
    PATH,
    AddressBook,
    check_address,
    parse_peer_address,
)
from gossamer.p2p.identity.keys import Identity
from tests.gossip.world import IDENTITIES, MemoryDisk

ME, ALICE, BOB, CAROL = (identity.peer for identity in IDENTITIES[:4])
HOME = "/ip4/192.0.2.7/tcp/4100"


def book(disk=None, limits=DEFAULT_LIMITS):
    return AddressBook(disk or MemoryDisk(), local=ME, limits=limits, rng=random.Random(1))


@pytest.mark.parametrize(
    "text",
    [HOME, "/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/65535", "/dns/example.org/tcp/80", "/dns4/a-b.c/tcp/4100"],
)
def test_dialable_addresses_pass(text):
    assert check_address(text, chars_max=256) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "/",
        "192.0.2.7:4100",
        "/ip4/0.0.0.0/tcp/4100",
        "/ip6/::/tcp/4100",
        "/ip4/224.0.0.1/tcp/4100",
        "/ip4/192.0.2.7/tcp/0",
        "/ip4/192.0.2.7/tcp/65536",
        "/ip4/192.0.2.7/tcp/-1",
        "/ip4/192.0.2.7/tcp/4100/",
        "/ip4/192.0.2.7/tcp/4100/ws",
        "/ip4/192.0.2.7/udp/4100",
        "/ip4/::1/tcp/4100",
        "/ip6/192.0.2.7/tcp/4100",
        "/ip4/192.0.2.777/tcp/4100",
        "/ip6/fe80::1%eth0/tcp/4100",
        "/ip6/2001:db8::1%a b/tcp/4100",
        "/dns/-bad-.org/tcp/4100",
        "/dns/" + "a." * 127 + "a/tcp/4100",
        "/unix/tmp/tcp/4100",
        "/ip4/192.0.2.7/tcp/٤١٠٠",
    ],
)
def test_other_addresses_are_rejected(text):
    with pytest.raises(AddressError):
        check_address(text, chars_max=256)


def test_peer_addresses_name_their_peer():
    assert parse_peer_address(f"{HOME}/p2p/{ALICE}", chars_max=256) == (ALICE, HOME)
    for text in (HOME, f"{HOME}/p2p/", f"{HOME}/p2p/QmNotEd25519", f"/p2p/{ALICE}"):
        with pytest.raises(AddressError):
            parse_peer_address(text, chars_max=256)


def test_heartbeat_replaces_earlier_addresses_except_the_bootstrap_address():
    known = book()
    known.add(ALICE, [HOME], "bootstrap")
    known.add(ALICE, ["/ip4/192.0.2.8/tcp/1", "/ip4/0.0.0.0/tcp/1"], "heartbeat")
    known.add(ALICE, ["/ip4/192.0.2.9/tcp/1"], "heartbeat")
    record = known.get(ALICE)
    assert record is not None
    assert record.addresses == ("/ip4/192.0.2.9/tcp/1", HOME)


def test_book_is_bounded_per_peer_and_in_total():
    known = book(limits=Limits(addresses_per_peer_max=2, address_book_max=2))
    known.add(ALICE, [f"/ip4/192.0.2.{n}/tcp/1" for n in range(9)], "hello")
    record = known.get(ALICE)
    assert record is not None
    assert len(record.addresses) == 2
    known.add(BOB, [HOME], "heartbeat")
    assert not known.add(CAROL, [HOME], "heartbeat"), "no peer has failed, so none is evicted"
    known.failed(BOB, "no answer", 0.0)
    assert known.add(CAROL, [HOME], "heartbeat")
    assert known.get(BOB) is None
    assert len(known) == 2


def lose_others(known):
    """Add as many failing peers as are retried often."""
    peers = [Identity.generate().peer for _ in range(MISSING_MAX)]
    for peer in peers:
        known.add(peer, [HOME], "heartbeat")
        known.failed(peer, "no answer", 0.0)
    return peers


def test_backoff_is_capped_and_permanent_peers_are_dialled_first_and_more_often():
    known = book()
    known.add(ALICE, [HOME], "heartbeat")
    known.add(BOB, [HOME], "invite")
    assert [record.peer for record in known.due(2, exclude=(), now_s=0.0)] == [BOB, ALICE]
    others, waits = lose_others(known), []
    for _ in range(30):
        known.failed(ALICE, "no answer", 0.0)
        known.failed(BOB, "no answer", 0.0)
        waits.append((known._entries[ALICE].retry_s, known._entries[BOB].retry_s))
    assert waits[0][0] <= 1.0
    assert BACKOFF_MAX_S / 2 <= waits[-1][0] <= BACKOFF_MAX_S
    assert BACKOFF_PERMANENT_MAX_S / 2 <= waits[-1][1] <= BACKOFF_PERMANENT_MAX_S
    assert known.due(2, exclude=(), now_s=0.0) == []
    assert [r.peer for r in known.due(2, exclude=others, now_s=BACKOFF_PERMANENT_MAX_S)] == [BOB]
    assert known.failing() == [(BOB, "no answer")]
    known.succeeded(BOB)
    assert known.failing() == []


def test_long_gone_peer_is_rarely_dialled_while_others_answer():
    known = book()
    for peer in (ALICE, BOB):
        known.add(peer, [HOME], "heartbeat")
    lose_others(known)

    def pause_s() -> float:
        for _ in range(FAILURES_MAX + 1):
            known.failed(ALICE, "no answer", 0.0)
        return known._entries[ALICE].retry_s

    assert pause_s() <= BACKOFF_MAX_S
    known.succeeded(BOB)
    assert pause_s() > BACKOFF_GONE_MAX_S / 2 > BACKOFF_MAX_S
    known.failed(BOB, "no answer", 0.0)
    assert pause_s() <= BACKOFF_MAX_S


def test_excluded_peers_and_the_local_node_are_never_due():
    known = book()
    known.add(ME, [HOME], "heartbeat")
    known.add(ALICE, [HOME], "heartbeat")
    assert known.due(5, exclude={ALICE}, now_s=0.0) == []


async def test_addresses_survive_a_restart():
    disk = MemoryDisk()
    before = book(disk)
    before.add(ALICE, [HOME], "heartbeat")
    before.add(BOB, ["/dns/example.org/tcp/9"], "bootstrap")
    await before.save()
    after = book(disk)
    await after.load()
    assert {record.peer: record.addresses for record in after.due(9, exclude=(), now_s=0.0)} == {
        ALICE: (HOME,),
        BOB: ("/dns/example.org/tcp/9",),
    }


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"{",
        b"[1]",
        b'[{"peer":"\xb3","addresses":[],"successes":0}]',
        b'[{"peer":"x","addresses":["/ip4/0.0.0.0/tcp/1"],"successes":0}]',
    ],
)
async def test_damaged_file_is_ignored(data):
    disk = MemoryDisk()
    disk.files[PATH] = data
    known = book(disk)
    await known.load()
    assert len(known) == 0


def test_address_of_a_successful_dial_is_kept_even_if_not_announced() -> None:
    """A peer behind a forwarded port announces only its private address until it learns the public one."""
    known, inner = book(), "/ip4/192.168.1.7/tcp/4100"
    known.add(ALICE, [HOME], "heartbeat")
    known.record_handshake(ALICE, [inner], reached_at=HOME)
    known.add(ALICE, [inner], "heartbeat")
    assert set(known.get(ALICE).addresses) == {HOME, inner}


async def test_a_restart_keeps_the_addresses_that_a_peer_does_not_announce():
    disk, name, local = MemoryDisk(), "/dns/example.org/tcp/4100", "/ip4/10.0.0.2/tcp/4100"
    known, restarted = book(disk), book(disk)
    known.add(ALICE, [name], "invite")
    known.add(ALICE, [HOME], "dht")
    known.record_handshake(ALICE, [local], reached_at=HOME)
    await known.save()
    await restarted.load()
    restarted.record_handshake(ALICE, [local], reached_at=None)
    assert set(restarted.get(ALICE).addresses) == {name, HOME, local}


async def test_a_long_invite_leaves_room_for_new_addresses_and_yields_to_a_new_invite():
    old, moved, new = ([f"/ip4/192.0.2.{host}/tcp/{port}" for host in range(8)] for port in (1, 2, 3))
    disk = MemoryDisk()
    known, restarted = book(disk), book(disk)
    known.add(ALICE, old, "invite")
    known.add(ALICE, moved, "heartbeat")
    assert set(known.get(ALICE).addresses) == {*old[:4], *moved[:4]}
    await known.save()
    restarted.add(ALICE, new, "invite")
    await restarted.load()
    assert set(restarted.get(ALICE).addresses) == set(new)


async def test_the_last_peers_to_disappear_are_retried_often_also_after_a_restart():
    disk = MemoryDisk()
    known, restarted = book(disk), book(disk)
    known.add(ALICE, [HOME], "heartbeat")
    older, newer = lose_others(known), lose_others(known)
    known.add(ALICE, [HOME], "heartbeat")
    await known.save()
    await restarted.load()
    for peer in [ALICE, *older, *newer] * 30:
        restarted.failed(peer, "no answer", 0.0)
    assert set(restarted.overdue(restarted.peers(), 30.0)) == {ALICE, *newer[1:]}
