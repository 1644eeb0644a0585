"""Runs every conformance test twice: with real hosts on loopback and with simulated hosts in virtual time.

The simulated clock skips waits. The real clock does not, so ``world.limits`` has short timeouts.
"""

import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Collection
from typing import Any

import pytest
import trio
import trio.testing

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import Limits
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.network import SimNetwork, open_sim_network
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

SHORT_LIMITS = Limits(
    dial_timeout_s=1.0,
    stream_timeout_s=1.0,
    peer_silence_s=2.0,
    call_timeout_s=0.5,
    streams_per_peer_max=8,
    receive_window_bytes=256 << 10,
)


class World:
    """Creates hosts that can reach each other."""

    def __init__(self, nursery: trio.Nursery, network: SimNetwork | None) -> None:
        self.limits = SHORT_LIMITS
        self.network = network
        self._nursery = nursery
        self._names = itertools.count()

    async def host(
        self,
        *,
        identity: Identity | None = None,
        swarm_key: SwarmKey | None = None,
        allowed: Collection[PeerId] = (),
    ) -> Transport:
        """Start a host that runs until the test ends. It gets a new identity unless one is given."""
        opened = self.open_host(identity or Identity.generate(), swarm_key, allowed)

        async def keep(task_status: Any) -> None:
            async with opened as transport:
                task_status.started(transport)
                await trio.sleep_forever()

        transport: Transport = await self._nursery.start(keep)
        return transport

    def open_host(
        self,
        identity: Identity | None = None,
        swarm_key: SwarmKey | None = None,
        allowed: Collection[PeerId] = (),
    ) -> contextlib.AbstractAsyncContextManager[Transport]:
        """Return a context manager for a host. It gets a new identity unless one is given."""
        if self.network is not None:
            peer = PeerId(f"peer-{next(self._names)}") if identity is None else identity.peer
            self.network.allowed[peer] = allowed
            if swarm_key is not None:
                self.network.swarm_keys[peer] = swarm_key
            return self.network.open_host(peer)
        return open_libp2p(
            identity or Identity.generate(),
            listen=["/ip4/127.0.0.1/tcp/0"],
            limits=self.limits,
            swarm_key=swarm_key,
            allowed=allowed,
        )

    def absent_peer(self) -> PeerInfo:
        """Return the address of a peer that does not exist."""
        address = "/sim/absent" if self.network is not None else "/ip4/127.0.0.1/tcp/1"
        return PeerInfo(Identity.generate().peer, (address,))


@pytest.fixture(params=["simulated", "libp2p"])
def world_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def clock(world_kind: str) -> trio.abc.Clock | None:
    """The test's clock. Every test must request it, because pytest-trio only looks in a test's own arguments."""
    return SimClock() if world_kind == "simulated" else None


@pytest.fixture
async def world(world_kind: str) -> AsyncIterator[World]:
    async with contextlib.AsyncExitStack() as stack:
        network = None
        if world_kind == "simulated":
            network = await stack.enter_async_context(open_sim_network(random.Random(0), limits=SHORT_LIMITS))
        nursery = await stack.enter_async_context(open_service_nursery())
        yield World(nursery, network)


@pytest.fixture
async def pair(world: World) -> tuple[Transport, Transport]:
    """Two connected hosts; the first has dialled the second."""
    near, far = await world.host(), await world.host()
    await near.connect(far.local)
    return near, far
