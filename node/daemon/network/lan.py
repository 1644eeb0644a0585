"""Discovers peers of the same run on the local network with DNS-SD over mDNS (RFC 6763, RFC 6762), using zeroconf.

Announcements are untrusted hints: a peer proves its id when it is dialled, and its run in the handshake. So
that they cannot redirect dials, only addresses on this machine's own networks are accepted.

An announcement contains the listening port, this machine's addresses, the peer id and a hash of the run id,
which lets members find each other without revealing the run. In a private swarm the hashes are keyed and the
peer id is encrypted, so an outsider learns only which machines are listening and that they belong together.

zeroconf's threads pass names through a short queue, and the names are resolved one at a time. zeroconf bounds
its cache but not its CPU use, so a multicast flood costs every node on the network some CPU time.
"""

import contextlib
import ipaddress
import queue
import secrets
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import ifaddr
import structlog
import trio
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from zeroconf import Error, IPVersion, ServiceBrowser, ServiceInfo, ServiceStateChange, Zeroconf

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.p2p.identity.keys import public_key_of
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.transport import PeerId, PeerInfo

SERVICE = "_gossamer._tcp.local."
TAG_CHARS = 16
NONCE_BYTES = 12
ENCODED_PEER_BYTES_MAX = 64 + NONCE_BYTES + 16
HASH_KEY_USE = "gossamer 2026-11-29 private swarm lan names"
SEAL_KEY_USE = "gossamer 2026-11-29 private swarm lan peer ids"
NAMES_WAITING_MAX = 64
"""Further unresolved announcements are dropped."""
CANDIDATES_WAITING_MAX = 16
CANDIDATE_PAUSE_S = 1.0
"""Limits discovery to 60 candidates per minute, however many are announced."""
RESOLVE_TIMEOUT_S = 1.0
BROWSE_S = 45.0
"""A browser queries only when it starts, so it is replaced this often. Announcements are lost during an outage."""
INTERFACES_POLL_S = 10.0
"""How often to check for network changes, such as a laptop moving or a cable being plugged in."""

Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface

log = structlog.get_logger()


class LanSearch:
    """Announces one node of ``run`` and finds the others. ``listening`` holds the node's listen multiaddrs."""

    def __init__(
        self, *, run: bytes, peer: PeerId, listening: Sequence[str], swarm_key: SwarmKey | None = None
    ) -> None:
        self._codec = LanNames(run, swarm_key)
        self._name = self._codec.service(peer)
        self._peer = peer
        self._listening = listening
        self._names: queue.Queue[str] = queue.Queue(NAMES_WAITING_MAX)
        self._name_queued = trio.Event()
        self._send, self.discovered = trio.open_memory_channel[PeerInfo](CANDIDATES_WAITING_MAX)
        """``found`` yields the announced peers. They are dropped if the channel is full."""

    async def run(self) -> None:
        problem = ""
        while True:
            logged, problem = problem, "this machine is not connected to a network"
            try:
                interfaces = await trio.to_thread.run_sync(own_interfaces)
                if any(interface.version == 4 for interface in interfaces):
                    await self._search(interfaces)
                    problem = ""
                    continue
            except (OSError, Error) as error:
                problem = str(error)
            if problem != logged:
                log.warning("local network discovery is unavailable for now", error=problem)
            await trio.sleep(INTERFACES_POLL_S)

    async def _search(self, interfaces: Sequence[Interface]) -> None:
        """Search until this machine's interfaces differ from ``interfaces``. Raises OSError or zeroconf.Error."""
        addresses = [str(interface.ip) for interface in interfaces if interface.version == 4]
        zeroconf = await trio.to_thread.run_sync(
            partial(Zeroconf, interfaces=addresses, ip_version=IPVersion.V4Only)
        )
        try:
            await trio.to_thread.run_sync(self._announce, zeroconf, interfaces)
            async with open_service_nursery() as nursery:
                nursery.start_soon(self._browse, zeroconf)
                nursery.start_soon(self._resolve_names, zeroconf, interfaces)
                while True:
                    await trio.sleep(INTERFACES_POLL_S)
                    if await trio.to_thread.run_sync(own_interfaces) != interfaces:
                        return
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(zeroconf.close)

    def _announce(self, zeroconf: Zeroconf, interfaces: Sequence[Interface]) -> None:
        """Register the service. Runs in a worker thread, because zeroconf blocks."""
        port, addresses = announced(self._listening, interfaces)
        if addresses:
            info = ServiceInfo(
                SERVICE,
                self._name,
                port=port,
                properties={"peer": self._codec.encode_peer(self._peer)},
                server=f"{self._name.partition('.')[0]}.local.",
                parsed_addresses=addresses,
            )
            # Announce even if another host uses our name. Dialling reveals which one is genuine.
            zeroconf.register_service(info, cooperating_responders=True)
            log.info("announced on the local network", port=port, addresses=addresses)
        else:
            log.warning("not announced on the local network: no listen address is reachable from it")

    async def _browse(self, zeroconf: Zeroconf) -> None:
        tag, token = self._codec.tag, trio.lowlevel.current_trio_token()

        def on_service(
            zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
        ) -> None:
            """Queue the name if it belongs to this run. Runs in zeroconf's thread."""
            if state_change is ServiceStateChange.Removed or not name.startswith(tag) or name == self._name:
                return
            with contextlib.suppress(queue.Full):
                self._names.put_nowait(name)
                token.run_sync_soon(self._wake, idempotent=True)

        while True:
            browser = await trio.to_thread.run_sync(
                partial(ServiceBrowser, zeroconf, SERVICE, handlers=[on_service])
            )
            try:
                await trio.sleep(BROWSE_S)
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(browser.cancel)

    def _wake(self) -> None:
        self._name_queued.set()

    async def _resolve_names(self, zeroconf: Zeroconf, interfaces: Sequence[Interface]) -> None:
        while True:
            self._name_queued = trio.Event()
            for name in self._waiting():
                with contextlib.suppress(Error):  # Any host can announce an invalid name.
                    info = ServiceInfo(SERVICE, name)
                    resolve = partial(info.request, zeroconf, RESOLVE_TIMEOUT_S * 1000)
                    if await trio.to_thread.run_sync(resolve):
                        self._emit_candidate(info, interfaces)
                await trio.sleep(CANDIDATE_PAUSE_S)
            await self._name_queued.wait()

    def _waiting(self) -> Iterator[str]:
        with contextlib.suppress(queue.Empty):
            while True:
                yield self._names.get_nowait()

    def _emit_candidate(self, info: ServiceInfo, interfaces: Sequence[Interface]) -> None:
        peer = self._codec.decode_peer(info.properties.get(b"peer") or b"")
        peer_info = None
        if peer is not None:
            peer_info = candidate(peer, info.port, info.ip_addresses_by_version(IPVersion.All), interfaces)
        if peer_info is None:
            log.debug("announcement on the local network ignored", name=info.name)
            return
        log.debug("found on the local network", peer=peer_info.peer, addresses=peer_info.addresses)
        with contextlib.suppress(trio.WouldBlock):
            self._send.send_nowait(peer_info)


class LanNames:
    """Encodes the names and peer ids in announcements. With a swarm key, only key holders can read them."""

    def __init__(self, run: bytes, swarm_key: SwarmKey | None) -> None:
        self._hash_key = None if swarm_key is None else swarm_key.derive(HASH_KEY_USE)
        self._cipher = None if swarm_key is None else ChaCha20Poly1305(swarm_key.derive(SEAL_KEY_USE))
        self.tag = self._hash(b"gossamer/lan/1\0" + run)
        """The prefix by which members recognize each other's announcements."""

    def service(self, peer: PeerId) -> str:
        return f"{self.tag}-{self._hash(peer.encode())}.{SERVICE}"

    def encode_peer(self, peer: PeerId) -> bytes:
        if self._cipher is None:
            return peer.encode()
        nonce = secrets.token_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, peer.encode(), self.tag.encode())

    def decode_peer(self, data: bytes) -> PeerId | None:
        if len(data) > ENCODED_PEER_BYTES_MAX:
            return None
        if self._cipher is not None:
            nonce, sealed = data[:NONCE_BYTES], data[NONCE_BYTES:]
            try:
                data = self._cipher.decrypt(nonce, sealed, self.tag.encode())
            except InvalidTag, ValueError:
                return None
        peer = PeerId(data.decode(errors="replace"))
        try:
            public_key_of(peer)
        except ValueError:
            return None
        return peer

    def _hash(self, data: bytes) -> str:
        hashed = blake3(data) if self._hash_key is None else blake3(data, key=self._hash_key)
        return hashed.hexdigest()[:TAG_CHARS]


def own_interfaces() -> list[Interface]:
    """Return this machine's addresses with their networks, excluding loopback and link-local ones."""
    interfaces: list[Interface] = [
        ipaddress.ip_interface(
            f"{entry.ip if isinstance(entry.ip, str) else entry.ip[0]}/{entry.network_prefix}"
        )
        for adapter in ifaddr.get_adapters()
        for entry in adapter.ips
    ]
    usable = {interface for interface in interfaces if not (interface.is_loopback or interface.is_link_local)}
    return sorted(usable, key=lambda interface: (interface.version, interface.packed))


def announced(listening: Iterable[str], interfaces: Iterable[Interface]) -> tuple[int, list[str]]:
    """Return a listening port and this machine's addresses for it, or (0, []) if it listens only on loopback."""
    for multiaddr in listening:
        _, _, host, _, port = multiaddr.split("/")
        listener = ipaddress.ip_address(host)
        addresses = [
            str(interface.ip)
            for interface in interfaces
            if interface.ip == listener or (listener.is_unspecified and interface.version == listener.version)
        ]
        if addresses:
            return int(port), addresses[: DEFAULT_LIMITS.addresses_per_peer_max]
    return 0, []


def candidate(
    peer: PeerId,
    port: int | None,
    addresses: Iterable[ipaddress.IPv4Address | ipaddress.IPv6Address],
    interfaces: Sequence[Interface],
) -> PeerInfo | None:
    """Return an announced peer with its addresses on this machine's networks, or None if it has none."""
    if port is None or not 0 < port < 1 << 16:
        return None
    local = [
        f"/ip{address.version}/{address}/tcp/{port}"
        for address in addresses
        if any(address in interface.network for interface in interfaces)
    ]
    return PeerInfo(peer, tuple(local[: DEFAULT_LIMITS.addresses_per_peer_max])) if local else None
