"""A peer that redials a stopping node must not see an aborted handshake, which looks like a wrong swarm key."""

import pytest
import trio

from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p


async def test_a_stopping_node_refuses_connections_before_it_closes_any():
    closed = []
    async with open_libp2p(Identity.generate(), listen=["/ip4/127.0.0.1/tcp/0"]) as transport:
        port, close = int(transport.listening[0].rpartition("/")[2]), transport.aclose

        async def redial_and_close():
            with pytest.raises(OSError, match="connect"):
                await trio.open_tcp_stream("127.0.0.1", port)
            closed.append(await close())

        transport.aclose = redial_and_close
    assert closed
