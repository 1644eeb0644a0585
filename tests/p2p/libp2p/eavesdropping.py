"""An echo protocol, and a proxy that records what two transports send."""

import contextlib

import trio

from gossamer.common.background import open_service_nursery
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName, Transport

ECHO = ProtocolName("/test/echo/1")


def port_of(transport: Transport) -> int:
    return int(transport.local.addresses[0].rpartition("/")[2])


async def echo(_: PeerId, stream: FlowStream) -> None:
    while data := await stream.receive_some():
        await stream.send_all(data)


class RecordingProxy:
    """Forwards connections to another loopback port and records what each side sends."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.captured: dict[str, bytes] = {"dialler": b"", "listener": b""}

    async def carry(self, inbound: trio.SocketStream) -> None:
        outbound = await trio.open_tcp_stream("127.0.0.1", self._port)
        async with outbound, trio.open_nursery() as nursery:
            nursery.start_soon(self._pump, "dialler", inbound, outbound)
            nursery.start_soon(self._pump, "listener", outbound, inbound)

    async def _pump(self, side: str, source: trio.SocketStream, target: trio.SocketStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                self.captured[side] += data
                await target.send_all(data)
            await target.send_eof()


@contextlib.asynccontextmanager
async def proxy_to(host: Transport):  # type: ignore[no-untyped-def]
    proxy = RecordingProxy(port_of(host))
    async with open_service_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, proxy.carry, listeners)
        port = listeners[0].socket.getsockname()[1]
        yield proxy, PeerInfo(host.local.peer, (f"/ip4/127.0.0.1/tcp/{port}",))
