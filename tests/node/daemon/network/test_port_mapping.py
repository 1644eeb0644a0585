"""Creating, renewing and removing the router's port mapping, including with unreliable routers."""

import contextlib
import math
import re
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.node.daemon.network import port_mapping
from gossamer.node.daemon.network.port_mapping import (
    FIRST_RETRY_S,
    LEASE_S,
    PORTS_TRIED_MAX,
    REMOVE_S_MAX,
    RENEWED_S_MIN,
    RETRY_S,
    PortMapping,
    RouterError,
    UpnpRouter,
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


# --- with miniupnpc and real sockets ----------------------------------------------------------------------------------

GROUP = "239.255.255.250"
DEVICE = "<device><deviceType>urn:schemas-upnp-org:device:{}:1</deviceType>{}</device>"
SERVICE = (
    "<serviceList><service><serviceType>urn:schemas-upnp-org:service:{}:1</serviceType>"
    "<controlURL>{}</controlURL></service></serviceList>"
)
ANSWER = (
    '<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>'
    '<u:{0}Response xmlns:u="urn:schemas-upnp-org:service:WANIPConnection:1">{1}</u:{0}Response></s:Body></s:Envelope>'
)
FAULT = (
    '<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body><s:Fault><detail>'
    '<UPnPError xmlns="urn:schemas-upnp-org:control-1-0"><errorCode>{}</errorCode></UPnPError>'
    "</detail></s:Fault></s:Body></s:Envelope>"
)


class Gateway(ThreadingHTTPServer):
    """A minimal internet gateway device on loopback that answers SSDP and SOAP."""

    daemon_threads = True

    def __init__(self, control_host: str = "127.0.0.1") -> None:
        super().__init__(("127.0.0.1", 0), _Answers)
        self.control = f"http://{control_host}:{self.server_port}/control"
        self.mapped: dict[str, tuple[str, ...]] = {}
        self.names: dict[str, str] = {}
        self.taken = {"4100"}
        self.refuses_leases: int | None = None
        """The error code with which leases are refused."""
        self.unblocked = threading.Event()
        self.unblocked.set()
        self._group = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._group.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._group.bind((GROUP, 1900))
        member = socket.inet_aton(GROUP) + socket.inet_aton("127.0.0.1")
        self._group.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)

    def handle_error(self, *_: object) -> None:
        """Ignore clients that disconnect."""

    @contextlib.contextmanager
    def answering(self) -> Iterator[Gateway]:
        for task in (self.serve_forever, self._answer_ssdp):
            threading.Thread(target=task, daemon=True).start()
        try:
            yield self
        finally:
            self.unblocked.set()
            self.shutdown()
            self.server_close()
            self._group.close()

    def _answer_ssdp(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                asked, asker = self._group.recvfrom(2048)
                kind = re.search(rb"ST: *(\S+)", asked)
                location = f"http://127.0.0.1:{self.server_port}/root.xml"
                found = f"HTTP/1.1 200 OK\r\nST: {kind[1].decode()}\r\nUSN: uuid:1\r\nLOCATION: {location}\r\n\r\n"
                self._group.sendto(found.encode(), asker)


class _Answers(BaseHTTPRequestHandler):
    server: Gateway

    def do_GET(self) -> None:
        connection = DEVICE.format(
            "WANConnectionDevice", SERVICE.format("WANIPConnection", self.server.control)
        )
        common = SERVICE.format("WANCommonInterfaceConfig", "/common")
        wan = DEVICE.format("WANDevice", f"{common}<deviceList>{connection}</deviceList>")
        root = DEVICE.format("InternetGatewayDevice", f"<deviceList>{wan}</deviceList>")
        self._send(200, f'<root xmlns="urn:schemas-upnp-org:device-1-0">{root}</root>')

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        arguments = dict(re.findall(r"<New(\w+)>([^<]*)</", body))
        action = self.headers["SOAPAction"].strip('"').partition("#")[2]
        self.server.unblocked.wait()
        match action:
            case "GetStatusInfo":
                self._reply(
                    action, "<NewConnectionStatus>Connected</NewConnectionStatus><NewUptime>1</NewUptime>"
                )
            case "GetExternalIPAddress":
                self._reply(action, f"<NewExternalIPAddress>{OUTSIDE}</NewExternalIPAddress>")
            case "AddPortMapping" if arguments["ExternalPort"] in self.server.taken:
                self._send(500, FAULT.format(718))
            case "AddPortMapping" if self.server.refuses_leases and arguments["LeaseDuration"] != "0":
                self._send(500, FAULT.format(self.server.refuses_leases))
            case "AddPortMapping":
                wanted = ("Protocol", "InternalClient", "InternalPort", "LeaseDuration", "RemoteHost")
                self.server.mapped[arguments["ExternalPort"]] = tuple(arguments[key] for key in wanted)
                self.server.names[arguments["ExternalPort"]] = arguments["PortMappingDescription"]
                self._reply(action, "")
            case "GetSpecificPortMappingEntry" if arguments["ExternalPort"] not in self.server.mapped:
                self._send(500, FAULT.format(714))
            case "GetSpecificPortMappingEntry":
                _, client, port, lease, _ = self.server.mapped[arguments["ExternalPort"]]
                self._reply(
                    action,
                    f"<NewInternalPort>{port}</NewInternalPort><NewInternalClient>{client}</NewInternalClient>"
                    "<NewEnabled>1</NewEnabled><NewPortMappingDescription>"
                    f"{self.server.names[arguments['ExternalPort']]}</NewPortMappingDescription>"
                    f"<NewLeaseDuration>{lease}</NewLeaseDuration>",
                )
            case "DeletePortMapping":
                del self.server.mapped[arguments["ExternalPort"]]
                self._reply(action, "")

    def _reply(self, action: str, arguments: str) -> None:
        self._send(200, ANSWER.format(action, arguments))

    def _send(self, code: int, text: str) -> None:
        self.send_response(code)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


async def test_upnp_gateway_is_discovered_and_maps_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    with Gateway().answering() as gateway:
        router = UpnpRouter("127.0.0.1")
        await router.discover()
        assert await router.external_address() == OUTSIDE
        with pytest.raises(RouterError, match="ConflictInMappingEntry"):
            await router.add(4100, PORT, LEASE_S)
        await router.add(4101, PORT, LEASE_S)
        assert gateway.mapped == {"4101": ("TCP", "127.0.0.1", "4100", "3600", "")}
        monkeypatch.setattr(port_mapping, "CALL_S_MAX", 0.1)
        gateway.unblocked.clear()
        with pytest.raises(RouterError, match="in time"):
            await router.add(4102, PORT, LEASE_S)
        monkeypatch.undo()
        async with trio.open_nursery() as nursery:
            # The delete waits for the abandoned request, which is still running.
            nursery.start_soon(router.delete, 4102)
            await trio.sleep(0.1)
            gateway.unblocked.set()
        await router.delete(4101)
        assert not gateway.mapped


@pytest.mark.parametrize("error", [725, 402])
async def test_permanent_mapping_is_requested_if_the_gateway_refuses_leases(error: int) -> None:
    disk = MemoryDisk()
    with Gateway().answering() as gateway:
        gateway.refuses_leases = error
        router = UpnpRouter("127.0.0.1")
        changes: list[tuple[str, ...]] = []
        mapping = PortMapping([router], PORT, disk)
        mapping.on_change(lambda addresses: changes.append(tuple(addresses)))
        async with open_service_nursery() as nursery:
            nursery.start_soon(mapping.keep_mapped)
            with trio.fail_after(20):
                while len(changes) < 2:
                    await trio.sleep(0.01)
            assert gateway.mapped == {"4101": ("TCP", "127.0.0.1", "4100", "0", "")}
            assert await router.forwards_to(4101) == ("127.0.0.1", 4100)
            assert await router.forwards_to(4102) is None
            gateway.names["4101"] = "another program"
            assert await router.forwards_to(4101) is None
            assert disk.files
        assert (gateway.mapped, disk.files) == ({}, {})
        with pytest.raises(RouterError, match="ConflictInMappingEntry"):  # Not a lease error.
            await router.add(4100, PORT, LEASE_S)


async def test_gateway_with_a_non_local_control_url_is_rejected() -> None:
    with (
        Gateway(control_host="localhost").answering(),
        pytest.raises(RouterError, match="not on the local network: 'localhost'"),
    ):
        await UpnpRouter("127.0.0.1").discover()


async def test_missing_router_raises_router_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_mapping, "DISCOVER_TIMEOUT_S", 0.1)
    with pytest.raises(RouterError):
        await UpnpRouter("127.0.0.1").discover()


async def test_nothing_is_sent_without_a_multicast_route(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(RouterError, match="no local network"):
        await UpnpRouter("203.0.113.9").discover()  # no interface of ours has this address
    assert capfd.readouterr().err == ""
