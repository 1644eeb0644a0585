"""Port mapping through the UPnP client of Windows, against a stand-in for its COM objects."""

import sys
from types import SimpleNamespace

import pytest
import trio

from gossamer.node.daemon.network import port_mapping
from gossamer.node.daemon.network.port_mapping import PortMapping, RouterError, UpnpRouter
from tests.gossip.world import MemoryDisk

OUTSIDE = "45.1.2.3"


class ComError(Exception):
    strerror = "refused"


class Mappings(dict):
    def Add(self, external_port, protocol, port, client, is_enabled, description):
        if external_port == 4100:
            raise ComError
        self[external_port] = SimpleNamespace(
            ExternalIPAddress=OUTSIDE, InternalClient=client, InternalPort=port, Description=description
        )
        return self[external_port]

    def Item(self, external_port, protocol):
        return self[external_port]

    def Remove(self, external_port, protocol):
        del self[external_port]


@pytest.fixture
def windows(monkeypatch):
    nat = SimpleNamespace(StaticPortMappingCollection=Mappings())
    com = SimpleNamespace(CoInitialize=lambda: None, com_error=ComError)
    monkeypatch.setitem(sys.modules, "pythoncom", com)
    monkeypatch.setitem(sys.modules, "win32com.client", SimpleNamespace(Dispatch=lambda _: nat))
    monkeypatch.setattr(port_mapping, "sys", SimpleNamespace(platform="win32"))
    yield nat
    del sys.modules["gossamer.common.system.windows_upnp"]


async def test_the_next_free_port_is_mapped_recorded_and_released(windows):
    router, disk, addresses = UpnpRouter("127.0.0.1"), MemoryDisk(), []
    mapping = PortMapping([router], 4100, disk)
    mapping.on_change(addresses.extend)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mapping.keep_mapped)
        while not addresses:
            await trio.sleep(0.01)
        assert addresses == [f"/ip4/{OUTSIDE}/tcp/4101"]
        assert await router.forwards_to(4101) == ("127.0.0.1", 4100)
        assert disk.files
        nursery.cancel_scope.cancel()
    assert (windows.StaticPortMappingCollection, disk.files) == ({}, {})


async def test_a_missing_router_is_reported(windows):
    windows.StaticPortMappingCollection = None
    with pytest.raises(RouterError, match="no router answers"):
        await UpnpRouter("127.0.0.1").discover()
