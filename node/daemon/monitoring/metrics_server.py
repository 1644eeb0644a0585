"""The HTTP endpoint that Prometheus scrapes.

prometheus-client's own server is not used because it starts a thread per connection, without any limits.
"""

import errno
from collections.abc import Awaitable, Callable

import h11
import trio
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4

from gossamer.common.errors import AddressError, PortInUse
from gossamer.common.system import shell
from gossamer.node.daemon.monitoring.http_server import BACKLOG, Endpoints, HttpReply, serve_http
from gossamer.node.home.config import parse_host_and_port

PATH = b"/metrics"
HEADERS = (("Content-Type", CONTENT_TYPE_PLAIN_0_0_4),)

Page = Callable[[], Awaitable[bytes]]


async def listen_for_metrics(address: str) -> trio.SocketListener:
    """Listen on ``address``, such as ``127.0.0.1:9464``. Raises PortInUse or AddressError."""
    host, port = parse_host_and_port(address)
    try:
        (listener,) = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise PortInUse(
                f"cannot serve metrics: port {port} on {host} is in use",
                why="another program, or another node, is listening there",
                fix=[
                    f"see what it is: {shell.port_owner(port)}",
                    "or choose another port: --metrics-listen IP:PORT",
                ],
            ) from error
        raise AddressError(
            f"cannot serve metrics on {address}: {error.strerror}",
            why="the address comes from the setting metrics_listen",
            fix="listen on an address of this machine and a port above 1023, for example 127.0.0.1:9464",
        ) from error
    return listener


async def serve_metrics(listener: trio.SocketListener, page: Page) -> None:

    async def answer(request: h11.Request, _body: bytes, _endpoints: Endpoints) -> HttpReply:
        if request.method != b"GET":
            return HttpReply(405, headers=HEADERS)
        if request.target.partition(b"?")[0] != PATH:
            return HttpReply(404, b"metrics are at /metrics\n", HEADERS)
        return HttpReply(200, await page(), HEADERS)

    await serve_http(listener, answer, served="metrics")
