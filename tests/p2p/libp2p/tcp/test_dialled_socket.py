"""Programs that are no nodes, at addresses at which a node was to be: they are known by their first words."""

from __future__ import annotations

import random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import PeerUnreachable
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.tcp.dialled_socket import other_program
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerRecord

GREETINGS = {
    "web": b"HTTP/1.1 400 Bad Request\r\nServer: nginx\r\n\r\n",
    "ssh": b"SSH-2.0-OpenSSH_9.2p1 Debian-2\r\n",
    "mail": b"220 mail.example.org ESMTP\r\n",
    "tls": b"\x15\x03\x01\x00\x02\x02\x16",
}


@pytest.mark.parametrize("kind", GREETINGS)
@pytest.mark.parametrize("private", [False, True])
async def test_a_program_of_another_kind_is_named(kind: str, private: bool) -> None:
    """At once, also where it says no more and waits."""

    async def answer(stream: trio.SocketStream) -> None:
        await stream.send_all(GREETINGS[kind])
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
            await transport.connect(PeerRecord(Identity.generate().peer, (address,)))
        assert "and no Gossamer node" in refused.value.what
        assert GREETINGS[kind].decode(errors="replace").strip()[:8] in refused.value.what or kind == "tls"
        nursery.cancel_scope.cancel()


@given(st.binary(max_size=80))
def test_what_is_shown_of_it_is_one_printable_line(heard: bytes) -> None:
    assert other_program(heard).isprintable()


def test_nodes_are_taken_for_nothing_else() -> None:
    assert other_program(b"\x13/multistream/1.0.0\n") == ""
    rng = random.Random(0)
    assert not any(other_program(rng.randbytes(32)) for _ in range(10_000))
