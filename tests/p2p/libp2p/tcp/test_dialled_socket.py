"""Recognizing other kinds of server from their first bytes."""

import random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import PeerUnreachable
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.tcp.dialled_socket import describe_other_server
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerInfo

BANNERS = {
    "web": b"HTTP/1.1 400 Bad Request\r\nServer: nginx\r\n\r\n",
    "ssh": b"SSH-2.0-OpenSSH_9.2p1 Debian-2\r\n",
    "mail": b"220 mail.example.org ESMTP\r\n",
    "tls": b"\x15\x03\x01\x00\x02\x02\x16",
}


@pytest.mark.parametrize("kind", BANNERS)
@pytest.mark.parametrize("private", [False, True])
async def test_other_server_is_named_in_error(kind: str, private: bool) -> None:
    """The error is immediate, even if the server sends nothing more and keeps the connection open."""

    async def answer(stream: trio.SocketStream) -> None:
        await stream.send_all(BANNERS[kind])
        await trio.sleep_forever()

    key = SwarmKey(b"k" * 32) if private else None
    async with (
        open_libp2p(Identity.generate(), listen=[], swarm_key=key) as transport,
        trio.open_nursery() as nursery,
    ):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, answer, [listener])
        address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}"
        with trio.fail_after(5), pytest.raises(PeerUnreachable) as refused:
            await transport.connect(PeerInfo(Identity.generate().peer, (address,)))
        assert "not a Gossamer node" in refused.value.what
        assert BANNERS[kind].decode(errors="replace").strip()[:8] in refused.value.what or kind == "tls"
        nursery.cancel_scope.cancel()


@given(st.binary(max_size=80))
def test_description_is_one_printable_line(first_bytes: bytes) -> None:
    assert describe_other_server(first_bytes).isprintable()


def test_nodes_are_not_mistaken_for_other_servers() -> None:
    assert describe_other_server(b"\x13/multistream/1.0.0\n") == ""
    rng = random.Random(0)
    assert not any(describe_other_server(rng.randbytes(32)) for _ in range(10_000))
