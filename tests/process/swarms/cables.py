"""TCP forwarders between local node processes, so that a test can unplug one node's network cable.

Each node announces only its forwarder's address. While a node is cut off, its connections carry no data but
stay open, so peers notice only the missing heartbeats. The dialling process of a connection is identified by
its ports. If that fails, the connection is dropped, because it might otherwise bypass a cut.
"""

import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psutil
import trio

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.node.home.creation import prepare_home

CHUNK_BYTES_MAX = 1 << 16
LOOKUPS_MAX = 3
"""The kernel's connection table is not read atomically, so a lookup can miss an existing connection."""


class Cables:
    """The forwarders of all nodes."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._nodes: dict[str, NodeProcess] = {}
        self._addresses: dict[str, str] = {}
        self._mended: dict[str, trio.Event] = {}
        self.carried_bytes: dict[str, int] = {}
        """The bytes delivered to each node."""

    async def plug_in(self, node: NodeProcess, port: int) -> None:
        """Put a forwarder in front of ``node``, which will listen on ``port``. Call this before starting the node."""
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        ours = listeners[0].socket.getsockname()[1]
        peer, _, _ = prepare_home(node.home)
        node.home.config_file.write_text(f'announce = ["/ip4/127.0.0.1/tcp/{ours}"]\n')
        self._nodes[node.name] = node
        self._addresses[node.name] = f"/ip4/127.0.0.1/tcp/{ours}/p2p/{peer}"
        self.carried_bytes[node.name] = 0

        async def forward(inbound: trio.SocketStream) -> None:
            await self._forward(inbound, node.name, port, dialled=ours)

        self._nursery.start_soon(trio.serve_listeners, forward, listeners)

    def address(self, node: NodeProcess) -> str:
        """Return the address of the node's forwarder."""
        return self._addresses[node.name]

    def cut(self, node: NodeProcess) -> None:
        """Stall all traffic from and to ``node``."""
        self._mended[node.name] = trio.Event()

    def mend(self, node: NodeProcess) -> None:
        """Reconnect ``node``. Stalled data is delivered if its connection is still open."""
        self._mended.pop(node.name).set()

    async def _forward(self, inbound: trio.SocketStream, target: str, port: int, *, dialled: int) -> None:
        with contextlib.suppress(OSError):  # The node is not listening.
            async with inbound:
                dialler = self._owner(inbound.socket.getpeername()[1], dialled)
                if dialler is None:
                    return
                ends = (dialler, target)
                await self._intact(ends)
                outbound = await trio.open_tcp_stream("127.0.0.1", port)
                async with outbound, trio.open_nursery() as both:
                    both.start_soon(self._pump, inbound, outbound, ends, target, both.cancel_scope)
                    both.start_soon(self._pump, outbound, inbound, ends, dialler, both.cancel_scope)

    async def _pump(
        self,
        source: trio.SocketStream,
        sink: trio.SocketStream,
        ends: tuple[str, str],
        receiver: str,
        flow: trio.CancelScope,
    ) -> None:
        with contextlib.suppress(trio.BrokenResourceError):  # One end was killed.
            while data := await source.receive_some(CHUNK_BYTES_MAX):
                await self._intact(ends)
                await sink.send_all(data)
                self.carried_bytes[receiver] += len(data)
        flow.cancel()

    async def _intact(self, ends: tuple[str, str]) -> None:
        """Wait until neither end is cut off."""
        while broken := [self._mended[name] for name in ends if name in self._mended]:
            await broken[0].wait()

    def _owner(self, port: int, dialled: int) -> str | None:
        """Return the node that dialled from ``port`` to ``dialled``. The source port alone is not unique."""
        for _ in range(LOOKUPS_MAX):
            for name, node in self._nodes.items():
                pid = node.row().pid
                if pid is None:
                    continue
                try:
                    connections = psutil.Process(pid).net_connections(kind="tcp4")
                except psutil.Error:
                    continue
                if any(c.laddr.port == port and c.raddr and c.raddr.port == dialled for c in connections):
                    return name
        return None


@asynccontextmanager
async def open_cables() -> AsyncIterator[Cables]:
    async with trio.open_nursery() as nursery:
        yield Cables(nursery)
        nursery.cancel_scope.cancel()
