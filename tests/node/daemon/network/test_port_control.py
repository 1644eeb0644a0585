"""PCP and NAT-PMP against mock routers on loopback that work, refuse, hang or send garbage."""

import ipaddress
import struct
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.node.daemon.network import port_control
from gossamer.node.daemon.network.port_control import (
    NatPmpRouter,
    PcpRouter,
    default_gateway,
    macos_gateway,
    pcp_answer,
    pcp_map,
    pmp_answer,
    pmp_map,
)
from gossamer.node.daemon.network.port_mapping import LEASE_S, Grant, PortMapping, RouterError
from tests.gossip.world import MemoryDisk

PORT = 4100
OUTSIDE = "45.3.0.1"
HERE = "127.0.0.1"
ROUTERS = {"PCP": PcpRouter, "NAT-PMP": NatPmpRouter}


class Gateway:
    """A router on loopback for one of the protocols, written from the RFCs independently of the code under test."""

    def __init__(self, protocol: str, socket: trio.socket.SocketType) -> None:
        self.protocol = protocol
        self.socket = socket
        self.taken = {PORT}
        self.result = 0
        self.leases: dict[int, tuple[int, int]] = {}
        """The internal port and lease, by external port."""
        self.requests: list[bytes] = []
        self.corrupt: Callable[[bytes], bytes | None] = lambda answer: answer

    async def answer(self) -> None:
        while True:
            data, asker = await self.socket.recvfrom(2048)
            self.requests.append(data)
            reply = self._by_pcp(data) if self.protocol == "PCP" else self._by_pmp(data)
            if (reply := self.corrupt(reply)) is not None:
                await self.socket.sendto(reply, asker)

    def _lease(self, inside: int, wanted: int, lease_s: int) -> int:
        known = next((outside for outside, (port, _) in self.leases.items() if port == inside), None)
        if not lease_s:
            if known is not None:
                del self.leases[known]
            return 0
        outside = known or (wanted if wanted not in self.taken else 50_000)
        self.leases[outside] = inside, lease_s
        return outside

    def _by_pmp(self, data: bytes) -> bytes:
        if data[0] != 0:
            return struct.pack(">BBHI", 0, 0x80 | data[1], 1, 7)
        head = struct.pack(">BBHI", 0, 0x80 | data[1], self.result, 7)
        if data == b"\0\0":
            return head + bytes([45, 3, 0, 1])
        inside, wanted, lease_s = struct.unpack(">HHI", data[4:12])
        return head + struct.pack(">HHI", inside, self._lease(inside, wanted, lease_s), lease_s)

    def _by_pcp(self, data: bytes) -> bytes:
        if data[0] != 2:
            return struct.pack(">BBHI", 2, 0x80 | data[1], 1, 7)
        lease_s = int.from_bytes(data[4:8], "big")
        assert data[8:24] == ipaddress.IPv6Address("::ffff:127.0.0.1").packed, "the client's address"
        head = bytes([2, 0x80 | data[1], 0, self.result]) + struct.pack(">II", lease_s, 7) + bytes(12)
        if data[1] == 0:
            return head
        assert data[36] == 6, "TCP"
        inside, wanted = struct.unpack(">HH", data[40:44])
        outside = self._lease(inside, wanted, lease_s)
        address = ipaddress.IPv6Address(f"::ffff:{OUTSIDE}").packed
        return head + data[24:40] + struct.pack(">HH", inside, outside) + address


@pytest.fixture
def routes(tmp_path: Path) -> Path:
    """A routing table whose default gateway is loopback."""
    return write_routes(tmp_path / "route", HERE)


def write_routes(file: Path, gateway: str) -> Path:
    number = int.from_bytes(ipaddress.IPv4Address(gateway).packed, sys.byteorder)
    lines = [
        "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT",
        "eth1 00000000 0101A8C0 0003 0 0 600 00000000 0 0 0",
        f"eth0 00000000 {number:08X} 0003 0 0 100 00000000 0 0 0",
        "eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0",
    ]
    file.write_text("\n".join(lines))
    return file


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> AsyncIterator[Gateway]:
    with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
        await socket.bind((HERE, 0))
        monkeypatch.setattr(port_control, "PORT", socket.getsockname()[1])
        monkeypatch.setattr(port_control, "TIMEOUTS_S", (0.05, 10.0))
        mock = Gateway(request.param, socket)
        async with open_service_nursery() as nursery:
            nursery.start_soon(mock.answer)
            yield mock


@pytest.mark.parametrize("gateway", ROUTERS, indirect=True)
async def test_port_is_mapped_renewed_and_deleted(gateway: Gateway, routes: Path) -> None:
    router = ROUTERS[gateway.protocol]("0.0.0.0", routes)
    await router.discover()
    assert router.host == HERE
    assert await router.add(PORT, PORT, LEASE_S) == Grant(50_000, LEASE_S), "the router assigns a free port"
    assert await router.external_address() == OUTSIDE
    assert await router.add(50_000, PORT, LEASE_S) == Grant(50_000, LEASE_S)
    assert gateway.leases == {50_000: (PORT, LEASE_S)}
    assert await router.forwards_to(50_000) is None
    await router.delete(50_000)
    assert not gateway.leases


@pytest.mark.parametrize("gateway", ROUTERS, indirect=True)
async def test_mapping_uses_the_protocol_that_the_router_supports(gateway: Gateway, routes: Path) -> None:
    changes: list[tuple[str, ...]] = []
    mapping = PortMapping([kind(HERE, routes) for kind in ROUTERS.values()], PORT, MemoryDisk())
    mapping.on_change(lambda addresses: changes.append(tuple(addresses)))
    async with open_service_nursery() as nursery:
        nursery.start_soon(mapping.keep_mapped)
        with trio.fail_after(20):
            while len(changes) < 2:
                await trio.sleep(0.01)
    assert changes == [(), (f"/ip4/{OUTSIDE}/tcp/50000",)]
    assert not gateway.leases, "removed on shutdown"


@pytest.mark.parametrize("gateway", ["PCP"], indirect=True)
async def test_a_pcp_delete_suggests_no_port_or_address(gateway: Gateway, routes: Path) -> None:
    router = PcpRouter(HERE, routes)
    await router.discover()
    await router.delete((await router.add(PORT, PORT, LEASE_S)).external_port)
    added, deleted = gateway.requests[1], gateway.requests[-1]
    assert deleted[4:8] == bytes(4), "the lifetime"
    assert deleted[24:42] == added[24:42], "the nonce, protocol and internal port"
    assert deleted[42:] == bytes(2) + ipaddress.IPv6Address("::ffff:0.0.0.0").packed


@pytest.mark.parametrize("gateway", ["PCP"], indirect=True)
async def test_the_pcp_nonce_survives_a_restart(gateway: Gateway, routes: Path) -> None:
    nonces = []
    for secret in (b"one node", b"one node", b"another node"):
        router = PcpRouter(HERE, routes, secret=secret)
        await router.discover()
        await router.add(PORT, PORT, LEASE_S)
        nonces.append(gateway.requests[-1][24:36])
    assert nonces[0] == nonces[1] != nonces[2]


def route_prints(monkeypatch: pytest.MonkeyPatch, gateway_line: str) -> None:
    """Replace macOS's ``route -n get default``."""
    text = f"   route to: default\ndestination: default\n{gateway_line}\n  interface: en0\n"
    monkeypatch.setattr(port_control, "ROUTE_COMMAND", ("echo", text))


@pytest.mark.parametrize("gateway", ROUTERS, indirect=True)
async def test_a_port_is_mapped_on_macos(
    gateway: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    route_prints(monkeypatch, f"    gateway: {HERE}")
    monkeypatch.setattr(port_control, "sys", SimpleNamespace(platform="darwin"))
    router = ROUTERS[gateway.protocol](HERE, tmp_path / "no such file")
    await router.discover()
    assert await router.add(PORT, PORT, LEASE_S) == Grant(50_000, LEASE_S)


@pytest.mark.parametrize(
    "line", ["", "    gateway: 45.3.0.9", "    gateway: fe80::1%en0", "    gateway: 1.2"]
)
async def test_macos_without_a_local_ipv4_gateway(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    route_prints(monkeypatch, line)
    with pytest.raises(RouterError):
        await macos_gateway()
    monkeypatch.setattr(port_control, "ROUTE_COMMAND", ("/nonexistent/route",))
    with pytest.raises(RouterError):
        await macos_gateway()


@pytest.mark.parametrize("gateway", ROUTERS, indirect=True)
async def test_refusal_is_reported_with_its_result_code(gateway: Gateway, routes: Path) -> None:
    router = ROUTERS[gateway.protocol](HERE, routes)
    await router.discover()
    gateway.result = 2
    with pytest.raises(RouterError, match=f"{gateway.protocol}.*result 2"):
        await router.add(PORT, PORT, LEASE_S)


@pytest.mark.parametrize("gateway", ROUTERS, indirect=True)
async def test_lost_request_is_retransmitted(gateway: Gateway, routes: Path) -> None:
    gateway.corrupt = lambda answer: answer if len(gateway.requests) > 1 else None
    await ROUTERS[gateway.protocol](HERE, routes).discover()
    assert gateway.requests[0] == gateway.requests[1]


@pytest.mark.parametrize("gateway", ROUTERS, indirect=True)
@pytest.mark.parametrize(
    "spoil",
    [
        lambda answer: None,
        lambda answer: b"",
        lambda answer: b"\xff" * 1400,
        lambda answer: answer[:11],
        lambda answer: answer[:1] + b"\x8b" + answer[2:],
        lambda answer: b"\x07" + answer[1:],
    ],
    ids=["hangs", "empty", "garbage", "truncated", "wrong opcode", "unknown version"],
)
async def test_bad_replies_time_out(
    gateway: Gateway,
    routes: Path,
    monkeypatch: pytest.MonkeyPatch,
    spoil: Callable[[bytes], bytes | None],
) -> None:
    router = ROUTERS[gateway.protocol](HERE, routes)
    await router.discover()
    monkeypatch.setattr(port_control, "TIMEOUTS_S", (0.05, 0.05))
    gateway.corrupt = spoil
    before = len(gateway.requests)
    with trio.fail_after(20), pytest.raises(RouterError, match=f"no router answers by {gateway.protocol}"):
        await router.add(PORT, PORT, LEASE_S)
    assert len(gateway.requests) - before == 2, "one transmission per timeout"


@pytest.mark.parametrize("gateway", ["NAT-PMP"], indirect=True)
async def test_nat_pmp_only_router_is_detected_immediately(gateway: Gateway, routes: Path) -> None:
    with pytest.raises(RouterError, match="does not support PCP"):
        await PcpRouter(HERE, routes).discover()


async def test_closed_port_raises_router_error(routes: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_control, "TIMEOUTS_S", (0.05,))
    with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
        await socket.bind((HERE, 0))
        monkeypatch.setattr(port_control, "PORT", socket.getsockname()[1])
    for kind in ROUTERS.values():
        with pytest.raises(RouterError, match="no router answers"):
            await kind(HERE, routes).discover()


def test_gateway_comes_from_the_lowest_metric_route(tmp_path: Path) -> None:
    assert default_gateway(write_routes(tmp_path / "a", "192.168.7.1")) == "192.168.7.1"
    with pytest.raises(RouterError, match=r"not on the local network: 45\.3\.0\.9"):
        default_gateway(write_routes(tmp_path / "b", "45.3.0.9"))
    with pytest.raises(RouterError, match="cannot determine"):
        default_gateway(tmp_path / "none")
    (tmp_path / "c").write_text("Iface Destination\n")
    with pytest.raises(RouterError, match="no router"):
        default_gateway(tmp_path / "c")


def test_reply_for_another_mapping_is_ignored() -> None:
    ours = pcp_map(HERE, b"n" * 12, PORT, PORT, LEASE_S)
    granted = bytes([2, 0x81, 0, 0]) + struct.pack(">II", LEASE_S, 7) + bytes(12)
    rest = struct.pack(">HH", PORT, PORT) + bytes(16)
    assert pcp_answer(ours, granted + b"n" * 12 + b"\6\0\0\0" + rest) is not None
    assert pcp_answer(ours, granted + b"x" * 12 + b"\6\0\0\0" + rest) is None
    asked = pmp_map(PORT, PORT, LEASE_S)
    head = struct.pack(">BBHI", 0, 0x82, 0, 7)
    assert pmp_answer(asked, head + struct.pack(">HHI", PORT, PORT, LEASE_S)) is not None
    assert pmp_answer(asked, head + struct.pack(">HHI", PORT + 1, PORT, LEASE_S)) is None
