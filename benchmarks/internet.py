"""A small internet in network namespaces: public hosts, and homes behind NAT routers, on rate-limited links.

The namespaces are connected only to each other, so no packet can leave this machine. They are removed at the
end of the block, together with any process still running in them. Needs root on Linux, iproute2 and nftables.
Routers with UPnP also need miniupnpd (Debian: miniupnpd-nftables), and delayed links need vde-switch and
vde-wirefilter.

    backbone -- public host
             -- home router -- host
             -- carrier NAT -- home router -- host
"""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

HOME_ROUTER, HOME_HOST = "192.168.1.1", "192.168.1.2"
"""Every home uses the same private addresses, as real ones often do."""
CARRIER_ROUTER, CARRIER_CUSTOMER = "100.64.0.1", "100.64.0.2"
"""The addresses between a carrier-grade NAT and the home router behind it (RFC 6598)."""
COMMAND_TIMEOUT_S = 30
START_POLLS, POLL_S = 400, 0.05

PACKAGES = {
    "ip": "iproute2",
    "nft": "nftables",
    "miniupnpd": "miniupnpd-nftables",
    "vde_switch": "vde-switch",
    "wirefilter": "vde-wirefilter",
}

FIREWALL = """
table inet filter {{
    chain miniupnpd {{ }}
    chain prerouting_miniupnpd {{ }}
    chain postrouting_miniupnpd {{ }}
    chain input {{ type filter hook input priority filter; iifname "eth0" ct state new drop; }}
    chain forward {{
        type filter hook forward priority filter
        ct status dnat accept
        iifname "eth0" ct state new drop
    }}
    chain prerouting {{
        type nat hook prerouting priority dstnat
        jump prerouting_miniupnpd
        {forwards}
    }}
    chain postrouting {{ type nat hook postrouting priority srcnat; oifname "eth0" {masquerade}; }}
}}
"""
"""Like a home router: unsolicited packets are dropped silently, unless their port is forwarded."""

MINIUPNPD = """\
ext_ifname=eth0
listening_ip=lan
http_port=5000
enable_upnp=yes
enable_natpmp=yes
secure_mode=yes
uuid=6f1c0a52-7b3e-4d19-9a40-2c5e8d7b1f03
upnp_table_name=filter
upnp_nat_table_name=filter
allow 1024-65535 192.168.1.0/24 1024-65535
deny 0-65535 0.0.0.0/0 0-65535
"""

_serial = itertools.count(1)


class Unavailable(Exception):
    """This machine cannot build the network. The message says what is missing."""


@dataclass(frozen=True, slots=True)
class Place:
    """How a host is connected: in the subnet 45.<10 * subnet>.0.0/24, with ``mbit_per_s`` in each direction."""

    subnet: int
    mbit_per_s: float
    hidden: bool = False
    """True if the host is behind its own NAT router. The next four options configure that router."""
    random_ports: bool = False
    """Every connection gets a random external port (symmetric NAT), which defeats hole punching."""
    upnp: bool = False
    """The router runs miniupnpd, which maps ports on request by UPnP, PCP and NAT-PMP."""
    forwarded: tuple[tuple[int, int], ...] = ()
    """TCP ports forwarded by hand, as (external port, port of the host)."""
    second_nat: bool = False
    """The router's external address is private: it sits behind a carrier-grade NAT that forwards nothing.

    miniupnpd notices this: it reports an empty external address and refuses to map ports.
    """
    delay_ms: float = 0
    """Added to every packet in each direction. Delayed packets pass through user space, which costs CPU time."""
    queue_ms: float = 200
    """How long a packet may wait for the link before it is dropped."""

    def __post_init__(self) -> None:
        if not self.hidden and (self.random_ports or self.upnp or self.forwarded or self.second_nat):
            raise ValueError("only a host with hidden=True has a router to configure")


@dataclass(frozen=True, slots=True)
class Host:
    namespace: str
    address: str
    """The address of its network interface, eth0."""
    public_address: str
    """The address that other hosts see its connections come from."""
    router: str | None = None
    """The namespace of its home router, whose interfaces are eth0 (outside) and lan."""

    def command(self, *arguments: str | Path) -> list[str]:
        """Return the command line that runs ``arguments`` on this host under the same process id."""
        return ["ip", "netns", "exec", self.namespace, *map(str, arguments)]


@contextlib.contextmanager
def internet(places: Sequence[Place]) -> Iterator[list[Host]]:
    """Yield one host per place, in order. Host k, counted from 1, has the public address 45.<10 *
    subnet>.0.<10 + k>.

    Raises Unavailable without root or the required programs.
    """
    _require("ip", "nft")
    if any(place.upnp for place in places):
        _require("miniupnpd")
    if any(place.delay_ms for place in places):
        _require("vde_switch", "wirefilter")
    with contextlib.ExitStack() as cleanup:
        network = _Network(cleanup)
        for subnet in sorted({place.subnet for place in places}):
            network.add_subnet(subnet)
        yield [network.add_host(number, place) for number, place in enumerate(places, start=1)]


class _Network:
    """Builds the namespaces around one backbone router, and registers their removal with ``cleanup``."""

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self._cleanup = cleanup
        self._prefix = f"gi{os.getpid()}-{next(_serial)}"
        self._folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gossamer-internet-")))
        self._backbone = self._namespace("backbone")
        _enable_forwarding(self._backbone)

    def add_subnet(self, subnet: int) -> None:
        _ip(self._backbone, "link", "add", f"net{subnet}", "type", "bridge")
        _configure(self._backbone, f"net{subnet}", _public_address(subnet, 1))

    def add_host(self, number: int, place: Place) -> Host:
        host = self._namespace(f"host{number}")
        public = _public_address(place.subnet, 10 + number)
        if not place.hidden:
            self._connect(host, number, place, public)
            return Host(host, public, public)
        router = self._namespace(f"router{number}")
        if place.second_nat:
            carrier = self._namespace(f"carrier{number}")
            self._connect(carrier, number, place, public)
            _add_nat(carrier, CARRIER_ROUTER, router, CARRIER_CUSTOMER)
        else:
            self._connect(router, number, place, public)
        _add_nat(router, HOME_ROUTER, host, HOME_HOST, place.random_ports, place.forwarded)
        if place.upnp:
            self._start_miniupnpd(router)
        return Host(host, HOME_HOST, public, router)

    def _namespace(self, role: str) -> str:
        name = f"{self._prefix}-{role}"
        _run("ip", "netns", "add", name)
        self._cleanup.callback(_remove, name)
        _ip(name, "link", "set", "lo", "up")
        return name

    def _connect(self, namespace: str, number: int, place: Place, address: str) -> None:
        """Connect ``namespace`` to the backbone by a rate-limited link."""
        port = f"port{number}"
        _ip(self._backbone, "link", "add", port, "type", "veth", "peer", "eth0", "netns", namespace)
        end = self._delayed(port, place.delay_ms) if place.delay_ms else port
        _ip(self._backbone, "link", "set", end, "master", f"net{place.subnet}", "up")
        _configure(namespace, "eth0", address, gateway=_public_address(place.subnet, 1))
        limit = (
            "tbf",
            "rate",
            f"{place.mbit_per_s:g}mbit",
            "burst",
            "64kb",
            "latency",
            f"{place.queue_ms:g}ms",
        )
        for side, interface in ((self._backbone, port), (namespace, "eth0")):
            _run("tc", "-n", side, "qdisc", "add", "dev", interface, "root", *limit)

    def _delayed(self, port: str, delay_ms: float) -> str:
        """Add a delay behind the backbone's interface ``port``, and return the interface at the other end.

        wirefilter does this between two tap devices, because not every kernel has netem.
        """
        bridge, near, far = (f"{port}-{part}" for part in ("bridge", "near", "far"))
        _ip(self._backbone, "link", "add", bridge, "up", "type", "bridge")
        for tap in (near, far):
            _ip(self._backbone, "tuntap", "add", tap, "mode", "tap")
        for interface in (port, near):
            _ip(self._backbone, "link", "set", interface, "master", bridge, "up")
        _ip(self._backbone, "link", "set", far, "up")
        hub = self._folder / port
        self._start(
            self._backbone, ["vde_switch", "--hub", "--tap", near, "--sock", str(hub)], (hub / "ctl").exists
        )
        self._start(
            self._backbone,
            ["wirefilter", "-v", f"{hub}:tap://{far}", "-d", f"{delay_ms:g}"],
            lambda: "LOWER_UP" in _run("ip", "-n", self._backbone, "link", "show", far),
        )
        return far

    def _start_miniupnpd(self, router: str) -> None:
        config, pid_file = (self._folder / f"{router}.{suffix}" for suffix in ("conf", "pid"))
        config.write_text(MINIUPNPD)
        self._start(
            router,
            ["miniupnpd", "-d", "-f", str(config), "-P", str(pid_file)],
            # The NAT-PMP port is the last that it opens.
            lambda: bool(_run("ip", "netns", "exec", router, "ss", "-Hlnu", "sport = :5351")),
        )

    def _start(self, namespace: str, command: Sequence[str], is_ready: Callable[[], bool]) -> None:
        """Run a daemon in ``namespace`` until the network is removed, and wait until it is ready."""
        log_file = self._folder / f"{next(_serial)}.log"
        with log_file.open("wb") as log:
            # The VDE programs exit at the end of their input, so they get a pipe that stays open.
            process = subprocess.Popen(
                ["ip", "netns", "exec", namespace, *command], stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        for _ in range(START_POLLS):
            if is_ready():
                return
            time.sleep(POLL_S)
        raise Unavailable(f"{command[0]} did not start: {log_file.read_text()[-500:]}")


def _add_nat(
    router: str,
    router_address: str,
    client: str,
    client_address: str,
    random_ports: bool = False,
    forwarded: Sequence[tuple[int, int]] = (),
) -> None:
    """Put the namespace ``client`` behind the namespace ``router``."""
    _ip(router, "link", "add", "lan", "type", "veth", "peer", "eth0", "netns", client)
    _configure(router, "lan", router_address)
    _configure(client, "eth0", client_address, gateway=router_address)
    _enable_forwarding(router)
    rules = FIREWALL.format(
        masquerade="masquerade fully-random" if random_ports else "masquerade",
        forwards="\n".join(
            f'iifname "eth0" tcp dport {external} dnat ip to {client_address}:{internal}'
            for external, internal in forwarded
        ),
    )
    _run("ip", "netns", "exec", router, "nft", "-f", "-", stdin=rules)


def _public_address(subnet: int, number: int) -> str:
    """Return an address in an ordinary range, because Gossamer and libp2p treat the test ranges as unreachable."""
    return f"45.{10 * subnet}.0.{number}"


def _configure(namespace: str, interface: str, address: str, *, gateway: str | None = None) -> None:
    _ip(namespace, "addr", "add", f"{address}/24", "dev", interface)
    _ip(namespace, "link", "set", interface, "up")
    if gateway is not None:
        _ip(namespace, "route", "add", "default", "via", gateway)


def _enable_forwarding(namespace: str) -> None:
    _run("ip", "netns", "exec", namespace, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")


def _remove(namespace: str) -> None:
    """Delete a namespace after killing its processes, which would otherwise keep it alive."""
    for pid in _run("ip", "netns", "pids", namespace).split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    _run("ip", "netns", "del", namespace)


def _require(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            raise Unavailable(f"{program} is not installed (apt-get install {PACKAGES[program]})")


def _ip(namespace: str, *arguments: str) -> None:
    _run("ip", "-n", namespace, *arguments)


def _run(*command: str, stdin: str = "") -> str:
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if done.returncode:
        raise Unavailable(
            f"network namespaces need root on Linux; `{' '.join(command)}` failed: {done.stderr.strip()}"
        )
    return done.stdout
