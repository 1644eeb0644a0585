"""Chooses the ports that the user has left open, and keeps them, so that invites still find a restarted node."""

from collections.abc import Mapping, Sequence
from typing import Annotated

import structlog
from msgspec import Meta

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.home.config import NodeConfig
from gossamer.p2p.libp2p.relay_listening import parse_relay
from gossamer.p2p.libp2p.tcp.listening import PORT_MAX, host_and_port

(DEFAULT_ADDRESS,) = NodeConfig().listen
ANY_PORT = "/ip4/0.0.0.0/tcp/0"
USUAL_PORTS = range(4100, 4180)
"""The default port, and those for further homes. Unlike the system's choices, no outgoing connection takes them."""

_Port = Annotated[int, Meta(ge=1, le=PORT_MAX)]
_FILE = StoredFile("ports.json", dict[str, _Port], JSON)

log = structlog.get_logger()


class ChosenPorts:
    """``listen`` and ``preferred`` are the arguments for the transport."""

    def __init__(self, configured: Sequence[str], last: Mapping[str, int], *, may_change_port: bool) -> None:
        self._configured, self._last, self._may_change_port = configured, last, may_change_port
        self.listen = configured
        self.preferred = {address: [port] for address, port in last.items()}
        if may_change_port:
            self.listen = (ANY_PORT,)
            self.preferred = {ANY_PORT: [last.get(DEFAULT_ADDRESS, USUAL_PORTS[0]), *USUAL_PORTS]}

    @classmethod
    async def load(cls, disk: Disk, configured: Sequence[str], *, may_change_port: bool) -> ChosenPorts:
        return cls(configured, await _FILE.load(disk) or {}, may_change_port=may_change_port)

    async def save(self, disk: Disk, listening: Sequence[str]) -> None:
        """``listening`` holds the addresses of the sockets."""
        sockets = [address for address in self._configured if parse_relay(address) is None]
        ports = {
            address: host_and_port(bound)[1]
            for address, bound in zip(sockets, listening, strict=True)
            if self._may_change_port or not host_and_port(address)[1]
        }
        if self._may_change_port:
            self._report(ports[DEFAULT_ADDRESS])
        try:
            if ports and ports != self._last:
                await _FILE.write(disk, ports)
        except OSError as error:
            log.warning("port not saved, so a restart may invalidate invites", error=str(error))

    def _report(self, port: int) -> None:
        wanted = self.preferred[ANY_PORT][0]
        if port == wanted:
            return
        text = f"port {wanted} is taken, so this home uses port {port} from now on"
        if DEFAULT_ADDRESS in self._last:
            log.warning(
                text,
                why="earlier invites and a port forwarded by hand no longer lead here",
                fix=f"send a new invite, or free the port and restart with: --listen /ip4/0.0.0.0/tcp/{wanted}",
            )
        else:
            log.info(text, brief=True)


async def kept_address(disk: Disk) -> str:
    """Return the address on which a home listens if its ``listen`` setting is not set."""
    last = await _FILE.load(disk) or {}
    return f"/ip4/0.0.0.0/tcp/{last.get(DEFAULT_ADDRESS, USUAL_PORTS[0])}"
