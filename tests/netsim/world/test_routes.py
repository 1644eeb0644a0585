"""Pairs of simulated hosts without a direct path: blocked, relayed by a member, or on a public relay."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import PeerUnreachable, StreamBroken
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.network import LinkModel, Route, SimHost, open_sim_network
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_exactly, send_bytes
from gossamer.p2p.transport import PeerId, ProtocolName

ECHO = ProtocolName("/test/echo/1")
A, B, C = map(PeerId, "abc")


async def echo(_: PeerId, stream: FlowStream) -> None:
    while data := await stream.receive_some():
        await stream.send_all(data)


@asynccontextmanager
async def three_hosts(route: Route) -> AsyncIterator[list[SimHost]]:
    """Yield A, B and C. The first two have ``route``, and both are connected to the third."""
    async with (
        open_sim_network(random.Random(1), link=LinkModel(latency_s=0.1)) as network,
        open_service_nursery() as nursery,
    ):

        async def keep(peer: PeerId, task_status: Any) -> None:
            async with network.open_host(peer) as host:
                host.serve(ECHO, echo)
                host.allow_detours(lambda _: True)
                task_status.started(host)
                await trio.sleep_forever()

        network.set_route(A, B, route)
        hosts = [await nursery.start(keep, peer) for peer in (A, B, C)]
        for host in hosts[:2]:
            await host.connect(hosts[2].local)
        yield hosts


async def echo_s(host: SimHost, size: int) -> float:
    """Return how long it takes to send ``size`` bytes to B and back."""
    began_s, data = trio.current_time(), random.randbytes(size)
    async with await host.open_stream(B, ECHO) as stream:
        await send_bytes(stream, data)
        assert await receive_exactly(stream, size) == data
    return trio.current_time() - began_s


async def test_a_blocked_pair_times_out_until_its_route_returns(autojump_clock: SimClock) -> None:
    async with three_hosts(Route.BLOCKED) as (a, b, _):
        began_s = trio.current_time()
        with pytest.raises(PeerUnreachable):
            await a.connect(b.local)
        assert trio.current_time() - began_s == pytest.approx(a.network.limits.dial_timeout_s)
        a.network.set_route(A, B, Route.DIRECT)
        await a.connect(b.local)
        a.network.set_route(A, B, Route.BLOCKED)
        assert a.peers() == b.peers() == {C}


async def test_a_member_relays_on_its_own_uplink_until_it_stops(autojump_clock: SimClock) -> None:
    async with three_hosts(Route.MEMBER_RELAY) as (a, b, _):
        await a.connect(b.local)
        assert (a.relay_of(B), b.relays(), a.host_of(B), await a.request_size(B)) == (C, {C}, None, None)
        assert await echo_s(a, 10) == pytest.approx(0.4)
        a.network.set_bandwidth(C, up_bytes_per_s=100_000)
        assert await echo_s(a, 500_000) == pytest.approx(10, abs=1)
        a.network.crash(C)
        assert B not in a.peers()
        with pytest.raises(PeerUnreachable):
            await a.connect(b.local)


async def test_a_public_relay_carries_requests_of_the_advised_size_but_no_large_stream(
    autojump_clock: SimClock,
) -> None:
    async with three_hosts(Route.PUBLIC_RELAY) as (a, b, _):
        await a.connect(b.local)
        assert a.relay_of(B) not in (None, C)
        for _ in range(20):
            size = await a.request_size(B)
            assert size is not None
            await echo_s(a, size // 2)
        with pytest.raises(StreamBroken):
            await echo_s(a, 200_000)
        await a.request_size(B)
        assert await echo_s(a, 10) == pytest.approx(0.4)


@pytest.mark.parametrize("route", [Route.BLOCKED, Route.PUBLIC_RELAY])
async def test_a_detour_is_unlimited_and_ends_with_either_leg(autojump_clock: SimClock, route: Route) -> None:
    async with three_hosts(route) as (a, b, _):
        if route is Route.PUBLIC_RELAY:
            await a.connect(b.local)
        await a.connect_through(B, C)
        a.network.cut([A], [B])
        assert (b.relay_of(A), await a.request_size(B)) == (C, None)
        assert await echo_s(a, 200_000) == pytest.approx(0.4)
        await b.disconnect(C, "done")
        assert a.peers() == {C}
        await trio.sleep(1)
        with pytest.raises(PeerUnreachable):
            await a.connect_through(B, C)


async def test_a_detour_is_only_for_members(autojump_clock: SimClock) -> None:
    async with three_hosts(Route.BLOCKED) as (a, _, c):
        c.allow_detours(lambda peer: peer != A)
        with pytest.raises(PeerUnreachable):
            await a.connect_through(B, C)


async def test_a_direct_connection_replaces_a_detour_without_reordering_its_frames(
    autojump_clock: SimClock,
) -> None:
    async with three_hosts(Route.BLOCKED) as (a, b, _), trio.open_nursery() as nursery:
        await a.connect_through(B, C)
        with pytest.raises(PeerUnreachable):
            await a.connect(b.local, direct=True)
        a.network.set_bandwidth(A, up_bytes_per_s=400_000)
        a.network.set_bandwidth(C, up_bytes_per_s=100_000)
        nursery.start_soon(echo_s, a, 900_000)
        a.network.set_route(A, B, Route.DIRECT)
        await a.connect(b.local, direct=True)
        assert a.relay_of(B) is b.relay_of(A) is None
