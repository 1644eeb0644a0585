"""Creating, renewing and removing the router's port mapping, including with unreliable routers."""

import math

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.node.daemon.network.port_mapping import (
    FIRST_RETRY_S,
    LEASE_S,
    PORTS_TRIED_MAX,
    REMOVE_S_MAX,
    RENEWED_S_MIN,
    RETRY_S,
    PortMapping,
    mapped_address,
    worth_mapping,
)
from tests.conftest import LogEntries
from tests.gossip.world import MemoryDisk
from tests.node.daemon.network.fake_router import OUTSIDE, PORT, FakeRouter

HERE = f"/ip4/{OUTSIDE}/tcp/{PORT}"


LATER = f"/ip4/{OUTSIDE}/tcp/{PORT + 1}"


async def test_port_stays_mapped_while_the_node_runs(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    async with router.mapped():
        for _ in range(10):
            await trio.sleep(LEASE_S / 3)
            assert router.until_s[PORT] - trio.current_time() >= LEASE_S / 2 - 1, (
                "renewed after half of the lease"
            )
        assert router.changes == [(), (HERE,)], "reported once, not at each renewal"
        router.external = "45.3.0.2"
        await trio.sleep(LEASE_S)
        assert router.changes[2:] == [(f"/ip4/45.3.0.2/tcp/{PORT}",)]
        assert (router.searches, router.deleted) == (1, [])
    assert router.deleted == [PORT]


async def test_next_port_is_used_if_the_first_is_taken(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    router.taken = {PORT, PORT + 1}
    async with router.mapped():
        assert router.changes[-1] == (f"/ip4/{OUTSIDE}/tcp/{PORT + 2}",)
    assert router.deleted == [PORT + 2]


async def test_a_short_lease_is_renewed_in_time(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    router.lease_s_max = 2 * int(RENEWED_S_MIN)
    async with router.mapped():
        for _ in range(20):
            await trio.sleep(RENEWED_S_MIN / 3)
            assert router.until_s[PORT] > trio.current_time()


async def test_first_working_router_is_used(autojump_clock: trio.abc.Clock) -> None:
    silent, willing = FakeRouter(), FakeRouter()
    silent.online = False
    changes: list[tuple[str, ...]] = []
    mapping = PortMapping([silent, willing], PORT, MemoryDisk())
    mapping.on_change(lambda addresses: changes.append(tuple(addresses)))
    async with open_service_nursery() as nursery:
        nursery.start_soon(mapping.keep_mapped)
        await trio.sleep(LEASE_S)
        assert (changes, silent.searches) == ([(), (HERE,)], 1)
        silent.online, willing.online = True, False
        await trio.sleep(LEASE_S)
        assert changes[2:] == [(), (HERE,)]
        assert silent.until_s
    assert silent.deleted == [PORT]


async def test_mappings_of_other_hosts_are_not_removed(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    router.taken = set(range(PORT, PORT + PORTS_TRIED_MAX))
    async with router.mapped():
        pass
    assert (router.changes, router.until_s, router.deleted) == ([()], {}, [])


@pytest.mark.parametrize("external", ["192.168.0.7", "100.64.0.7", "0.0.0.0", "2001:db8::7", "\x1b[2J", ""])
async def test_non_public_external_address_is_not_announced(
    autojump_clock: trio.abc.Clock, log_entries: LogEntries, external: str
) -> None:
    router = FakeRouter()
    router.external = external
    async with router.mapped():
        await trio.sleep(3 * LEASE_S)
        assert router.changes == [()]
        (entry,) = log_entries
        assert "not on the internet" in entry["event"]
        assert str(entry["address"]).isprintable()
        router.external = OUTSIDE
        await trio.sleep(LEASE_S)
        assert router.changes[-1] == (HERE,)


async def test_mapping_is_restored_when_the_router_returns(
    autojump_clock: trio.abc.Clock, log_entries: LogEntries
) -> None:
    router = FakeRouter()
    router.online = False
    async with router.mapped():
        await trio.sleep(3 * RETRY_S)
        assert len(log_entries) == 1, "logged once"
        for _ in range(2):
            router.online = True
            await trio.sleep(RETRY_S)
            assert router.changes[-1] == (HERE,)
            router.online = False
            await trio.sleep(LEASE_S / 2)
            assert router.changes[-1] == ()
    assert not router.deleted, "it may be a different router now"


async def test_rebooted_router_is_found_again_soon(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    async with router.mapped():
        await trio.sleep(LEASE_S)
        router.online = False
        while router.changes[-1]:
            await trio.sleep(1.0)
        router.online = True
        await trio.sleep(FIRST_RETRY_S + 1.0)
        assert router.changes[-1] == (HERE,)


async def test_hung_router_delays_shutdown_only_briefly(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    async with router.mapped():
        router.hangs = True
        began_s = trio.current_time()
    assert trio.current_time() - began_s == pytest.approx(REMOVE_S_MAX)
    assert router.deleted == [PORT]


# --- routers with only permanent mappings -----------------------------------------------------------------------------


async def test_permanent_mapping_is_recorded_and_removed(autojump_clock: trio.abc.Clock) -> None:
    router = FakeRouter()
    router.supports_leases = False
    async with router.mapped():
        await trio.sleep(3 * LEASE_S)
        assert router.changes == [(), (HERE,)]
        assert router.until_s == {PORT: math.inf}
        assert router.disk.files
    assert (router.until_s, router.disk.files) == ({}, {})


async def test_leftover_of_a_killed_process_is_removed_on_the_next_start(
    autojump_clock: trio.abc.Clock,
) -> None:
    router = FakeRouter()
    router.supports_leases = False
    router.taken = {PORT}
    async with router.mapped():
        killed = dict(router.disk.files)
    router.until_s = {PORT + 1: math.inf}
    router.disk.files = killed
    router.taken, router.deleted = set(), []
    async with router.mapped():
        assert router.deleted == [PORT + 1], "removed before a new one is requested"
        assert router.until_s == {PORT: math.inf}
    assert (router.until_s, router.disk.files) == ({}, {})


async def test_leftover_that_now_points_to_another_host_is_not_removed(
    autojump_clock: trio.abc.Clock,
) -> None:
    """The router rebooted and gave the port to another host, or it is a different router."""
    router = FakeRouter()
    router.supports_leases = False
    async with router.mapped():
        killed = dict(router.disk.files)
    router.disk.files, router.deleted = killed, []
    router.taken, router.until_s, router.host = {PORT}, {PORT: math.inf}, "192.168.0.8"
    async with router.mapped():
        assert router.deleted == []
        assert router.changes[-1] == (LATER,)
    assert router.deleted == [PORT + 1]
    assert router.disk.files == killed, "the original router may still have it"


async def test_permanent_mapping_is_not_requested_if_it_cannot_be_recorded(
    autojump_clock: trio.abc.Clock,
) -> None:
    router = FakeRouter(MemoryDisk(capacity_bytes=0))
    router.supports_leases = False
    async with router.mapped():
        assert (router.changes, router.until_s) == ([()], {})


@pytest.mark.parametrize(
    ("listening", "own", "expected"),
    [
        (["/ip4/0.0.0.0/tcp/4100"], ["/ip4/192.168.1.7/tcp/4100"], ("0.0.0.0", 4100)),
        (["/ip6/::/tcp/9", "/ip4/127.0.0.1/tcp/8", "/ip4/10.0.0.7/tcp/7"], [], ("10.0.0.7", 7)),
        (["/ip4/127.0.0.1/tcp/4100"], ["/ip4/127.0.0.1/tcp/4100"], None),
        (["/ip6/::/tcp/4100"], ["/ip6/2001:db8::7/tcp/4100"], None),
        (["/ip4/0.0.0.0/tcp/4100"], ["/ip4/10.0.0.7/tcp/4100", "/ip4/45.3.0.7/tcp/4100"], None),
    ],
)
def test_which_sockets_are_worth_mapping(
    listening: list[str], own: list[str], expected: tuple[str, int] | None
) -> None:
    assert worth_mapping(listening, own) == expected


def test_multicast_external_address_is_rejected() -> None:
    assert mapped_address("224.0.1.1", PORT) is None
