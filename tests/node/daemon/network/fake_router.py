"""A fake router that maps ports."""

import contextlib
import math
from collections.abc import AsyncIterator

import trio

from gossamer.common.background import open_service_nursery
from gossamer.node.daemon.network.port_mapping import (
    LEASE_S,
    Grant,
    LeaseRefused,
    PortMapping,
    RouterError,
)
from tests.gossip.world import MemoryDisk

PORT = 4100
OUTSIDE = "45.3.0.1"


class FakeRouter:
    """An in-memory router whose behaviour tests can change."""

    host = "192.168.0.7"

    def __init__(self, disk: MemoryDisk | None = None) -> None:
        self.disk = disk or MemoryDisk()
        """The node's disk."""
        self.supports_leases = True
        self.lease_s_max = LEASE_S
        self.online = True
        self.hangs = False
        self.external = OUTSIDE
        self.taken: set[int] = set()
        self.until_s: dict[int, float] = {}
        self.deleted: list[int] = []
        self.searches = 0
        self.changes: list[tuple[str, ...]] = []

    @contextlib.asynccontextmanager
    async def mapped(self) -> AsyncIterator[None]:
        """Keep the port mapped for the duration of the block, recording address changes in ``changes``."""
        mapping = PortMapping([self], PORT, self.disk)
        mapping.on_change(lambda addresses: self.changes.append(tuple(addresses)))
        async with open_service_nursery() as nursery:
            nursery.start_soon(mapping.keep_mapped)
            await trio.sleep(1)
            yield

    async def discover(self) -> None:
        self.searches += 1
        await self._answer()

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        await self._answer()
        assert port == PORT
        if external_port in self.taken:
            raise RouterError("ConflictInMappingEntry")
        if lease_s and not self.supports_leases:
            raise LeaseRefused("OnlyPermanentLeasesSupported")
        lease_s = min(lease_s, self.lease_s_max)
        self.until_s[external_port] = trio.current_time() + lease_s if lease_s else math.inf
        return Grant(external_port, lease_s or LEASE_S)

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        await self._answer()
        return (self.host, PORT) if external_port in self.until_s else None

    async def delete(self, external_port: int) -> None:
        self.deleted.append(external_port)
        await self._answer()
        self.until_s.pop(external_port, None)

    async def external_address(self) -> str:
        await self._answer()
        return self.external

    async def _answer(self) -> None:
        await (trio.sleep_forever() if self.hangs else trio.lowlevel.checkpoint())
        if not self.online:
            raise RouterError("no router answers")
