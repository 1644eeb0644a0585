"""The UPnP client against a gateway on loopback. tests/benchmarks/test_internet.py tries it against miniupnpd."""

import contextlib
import re
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.node.daemon.network import upnp
from gossamer.node.daemon.network.port_mapping import LEASE_S, PortMapping, RouterError
from gossamer.node.daemon.network.upnp import UpnpRouter
from tests.gossip.world import MemoryDisk
from tests.node.daemon.network.fake_router import OUTSIDE, PORT

DEVICE = "<device><deviceType>urn:schemas-upnp-org:device:{}:1</deviceType>{}</device>"
SERVICE = (
    "<serviceList><service><serviceType>urn:schemas-upnp-org:service:{}:1</serviceType>"
    "<SCPDURL>/actions.xml</SCPDURL><controlURL>{}</controlURL></service></serviceList>"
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

    def __init__(
        self, control_host: str = "127.0.0.1", location_host: str = "127.0.0.1", padding: int = 0
    ) -> None:
        super().__init__(("127.0.0.1", 0), _Answers)
        self.control = f"http://{control_host}:{self.server_port}/control"
        self.location = f"http://{location_host}:{self.server_port}/root.xml"
        self.padding = padding
        self.outside = OUTSIDE
        self.others: list[Gateway] = []
        """They answer a search before this one does."""
        self.searches_lost = 0
        self.is_locked = False
        self.hosts_asked: set[str] = set()
        self.mapped: dict[str, tuple[str, ...]] = {}
        self.names: dict[str, str] = {}
        self.taken = {"4100"}
        self.refuses_leases: int | None = None
        """The error code with which leases are refused."""
        self.unblocked = threading.Event()
        self.unblocked.set()
        self._group = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._group.bind(("127.0.0.1", 0))

    def handle_error(self, *_: object) -> None:
        """Ignore clients that disconnect."""

    @contextlib.contextmanager
    def answering(self) -> Iterator[Gateway]:
        for task in (lambda: self.serve_forever(0.01), self._answer_ssdp):
            threading.Thread(target=task, daemon=True).start()
        try:
            with mock.patch.multiple(upnp, SSDP_ADDRESS=self._group.getsockname(), SEARCH_S=1):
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
                kind = re.search(rb"\nST: *(\S+)", asked)
                self.searches_lost -= 1
                for each in [*self.others, self] if self.searches_lost < 0 else []:
                    found = f"HTTP/1.1 200 OK\r\nST: {kind[1].decode()}\r\nUSN: uuid:1\r\nLOCATION: {each.location}"
                    self._group.sendto(f"{found}\r\n\r\n".encode(), asker)


class _Answers(BaseHTTPRequestHandler):
    server: Gateway

    def do_GET(self) -> None:
        if self.path != "/root.xml":  # Some routers lack the descriptions of their services.
            return self._send(404, "")
        connection = DEVICE.format(
            "WANConnectionDevice", SERVICE.format("WANIPConnection", self.server.control)
        )
        common = SERVICE.format("WANCommonInterfaceConfig", "/common")
        wan = DEVICE.format("WANDevice", f"{common}<deviceList>{connection}</deviceList>")
        root = DEVICE.format("InternetGatewayDevice", f"<deviceList>{wan}</deviceList>")
        self._send(200, f"<root><friendlyName>A & B</friendlyName>{root}</root>" + " " * self.server.padding)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        arguments = dict(re.findall(r"<New(\w+)>([^<]*)</", body))
        action = self.headers["SOAPAction"].strip('"').partition("#")[2]
        self.server.unblocked.wait()
        match action:
            case "GetStatusInfo":
                self._reply(action, "<NewConnectionStatus>Connected</NewConnectionStatus><NewUptime/>")
            case "GetExternalIPAddress":
                self._reply(action, f"<NewExternalIPAddress>{self.server.outside}</NewExternalIPAddress>")
            case "AddPortMapping" if self.server.is_locked:
                self._send(500, FAULT.format(606))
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
        self.server.hosts_asked.add(self.headers["Host"].partition(":")[0])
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
        with pytest.raises(RouterError, match="718"):
            await router.add(4100, PORT, LEASE_S)
        await router.add(4101, PORT, LEASE_S)
        assert gateway.mapped == {"4101": ("TCP", "127.0.0.1", "4100", "3600", "")}
        with monkeypatch.context() as patch:
            patch.setattr(upnp, "CALL_S_MAX", 0.1)
            gateway.unblocked.clear()
            with pytest.raises(RouterError, match="in time"):
                await router.external_address()
        gateway.unblocked.set()
        await router.delete(4101)
        assert not gateway.mapped


async def test_every_gateway_is_tried_after_a_lost_search_and_one_on_the_internet_first() -> None:
    with Gateway().answering() as inner, Gateway().answering() as locked, Gateway().answering() as gateway:
        inner.outside, locked.is_locked = "192.168.0.7", True
        gateway.others, gateway.searches_lost = [inner, locked], len(upnp.GATEWAYS)
        router = UpnpRouter("127.0.0.1")
        await router.discover()
        await router.add(4101, PORT, LEASE_S)
        assert [list(each.mapped) for each in (inner, locked, gateway)] == [[], [], ["4101"]]


async def test_the_port_of_another_machine_is_neither_taken_nor_deleted() -> None:
    with Gateway().answering() as gateway:
        router = UpnpRouter("127.0.0.1")
        await router.discover()
        for _ in ("asked", "renewed"):
            await router.add(4101, PORT, LEASE_S)
        gateway.mapped["4101"] = theirs = ("TCP", "192.168.0.9", "4100", "3600", "")
        with pytest.raises(RouterError, match="718"):
            await router.add(4101, PORT, LEASE_S)
        await router.delete(4101)
        assert gateway.mapped == {"4101": theirs}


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
        with pytest.raises(RouterError, match="718"):  # Not a lease error.
            await router.add(4100, PORT, LEASE_S)


@pytest.mark.parametrize(
    "fault",
    [{"control_host": "localhost"}, {"location_host": "localhost"}, {"padding": upnp.REPLY_BYTES_MAX}],
)
async def test_gateway_that_names_another_host_or_says_too_much_is_ignored(fault: dict) -> None:
    with Gateway(**fault).answering() as gateway, pytest.raises(RouterError, match="no router answers"):
        await UpnpRouter("127.0.0.1").discover()
    assert gateway.hosts_asked == (set() if "location_host" in fault else {"127.0.0.1"})


async def test_silent_network_raises_router_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        monkeypatch.setattr(upnp, "SSDP_ADDRESS", silent.getsockname())
        monkeypatch.setattr(upnp, "DISCOVER_TIMEOUT_S", 0.1)
        with pytest.raises(RouterError, match="in time"):
            await UpnpRouter("127.0.0.1").discover()


async def test_nothing_is_sent_without_a_multicast_route(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(RouterError, match="no local network"):
        await UpnpRouter("203.0.113.9").discover()  # no interface of ours has this address
    assert capfd.readouterr().err == ""
