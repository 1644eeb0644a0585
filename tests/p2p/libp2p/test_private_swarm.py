"""Private swarms on real sockets: a stranger learns nothing, whatever it sends, and is disconnected in time."""

import contextlib
import logging
import struct

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.p2p.identity.keys import Identity, public_key_of
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.security.noise_handshake import CHALLENGE_BYTES, FIRST_MESSAGE_BYTES
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerInfo
from tests.p2p.garbage import RAW
from tests.p2p.libp2p.eavesdropping import ECHO, echo, port_of, proxy_to

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
LIMITS = Limits(dial_timeout_s=0.5)
KEY = SwarmKey(b"k" * 32)
SLACK_S = 0.2
"""How late a deadline may fire on a busy machine."""


async def read_all(stream: trio.SocketStream) -> bytes:
    captured = b""
    with contextlib.suppress(trio.BrokenResourceError):
        async for data in stream:
            captured += data
    return captured


async def test_eavesdropper_sees_no_ids_or_protocol_names() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK, swarm_key=KEY) as far,
        open_libp2p(Identity.generate(), listen=[], swarm_key=KEY) as near,
        proxy_to(far) as (proxy, record),
    ):
        far.serve(ECHO, echo)
        await near.connect(record)
        async with await near.open_stream(far.local.peer, ECHO) as stream:
            await stream.send_all(b"a plain word")
            assert await stream.receive_some() == b"a plain word"
    assert len(proxy.captured["listener"]) > CHALLENGE_BYTES + FIRST_MESSAGE_BYTES
    for captured in proxy.captured.values():
        for name in (b"multistream", b"noise", b"yamux", b"/test", b"a plain word"):
            assert name not in captured
        for transport in (near, far):
            assert transport.local.peer.encode() not in captured
            assert public_key_of(transport.local.peer) not in captured


@pytest.mark.parametrize(
    "sent", [*RAW.values(), struct.pack(">H", FIRST_MESSAGE_BYTES) + bytes(FIRST_MESSAGE_BYTES)]
)
async def test_stranger_receives_only_a_challenge(sent: bytes) -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS, swarm_key=KEY) as host,
        await trio.open_tcp_stream("127.0.0.1", port_of(host)) as stranger,
    ):
        with trio.fail_after(LIMITS.dial_timeout_s + SLACK_S):
            with contextlib.suppress(trio.BrokenResourceError):
                await stranger.send_all(sent)
                await stranger.send_eof()
            # Nothing is received if a reset arrives first.
            assert len(await read_all(stranger)) in (0, CHALLENGE_BYTES)
        assert host.peers() == frozenset()


async def test_challenges_are_unique() -> None:
    async with open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS, swarm_key=KEY) as host:
        received = set()
        for _ in range(20):
            async with await trio.open_tcp_stream("127.0.0.1", port_of(host)) as stranger:
                received.add(await stranger.receive_some(CHALLENGE_BYTES))
        assert len(received) == 20


async def test_slow_handshake_times_out() -> None:
    """The stranger sends a plausible first message one byte at a time."""
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS, swarm_key=KEY) as host,
        await trio.open_tcp_stream("127.0.0.1", port_of(host)) as stranger,
    ):
        began_s = trio.current_time()
        with contextlib.suppress(trio.BrokenResourceError):
            for byte in struct.pack(">H", FIRST_MESSAGE_BYTES) + bytes(1000):
                assert trio.current_time() - began_s < 3 * LIMITS.dial_timeout_s
                await stranger.send_all(bytes([byte]))
                await trio.sleep(0.05)


async def test_replayed_handshake_is_rejected() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK, limits=LIMITS, swarm_key=KEY) as far,
        open_libp2p(Identity.generate(), listen=[], limits=LIMITS, swarm_key=KEY) as near,
        proxy_to(far) as (proxy, record),
    ):
        await near.connect(record)
        recorded = proxy.captured["dialler"]
        assert len(recorded) > FIRST_MESSAGE_BYTES
        async with await trio.open_tcp_stream("127.0.0.1", port_of(far)) as stranger:
            challenge = await stranger.receive_some(CHALLENGE_BYTES)
            assert challenge != proxy.captured["listener"][:CHALLENGE_BYTES]
            await stranger.send_all(recorded[: 2 + FIRST_MESSAGE_BYTES])
            with trio.fail_after(5):
                assert await read_all(stranger) == b""
        assert far.traffic().connections_refused == {"swarm-key": 1}
        assert far.peers() == {near.local.peer}


async def test_listener_without_key_does_not_learn_dialler_id() -> None:
    """Whatever challenge it sends, it only receives the first message, which contains no identity."""
    received: list[bytes] = []

    async def listen(stream: trio.SocketStream) -> None:
        await stream.send_all(bytes(CHALLENGE_BYTES))
        received.append(await stream.receive_some())

    async with (
        open_libp2p(Identity.generate(), listen=[], limits=LIMITS, swarm_key=KEY) as near,
        open_service_nursery() as nursery,
    ):
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, listen, listeners)
        address = f"/ip4/127.0.0.1/tcp/{listeners[0].socket.getsockname()[1]}"
        with pytest.raises(PeerUnreachable, match="swarm"):
            await near.connect(PeerInfo(Identity.generate().peer, (address,)))
    (first,) = received
    assert len(first) == 2 + FIRST_MESSAGE_BYTES
    assert public_key_of(near.local.peer) not in first


async def test_key_mismatch_is_explained_on_both_sides(caplog: pytest.LogCaptureFixture) -> None:
    async def connect_error(dialler: SwarmKey | None, listener: SwarmKey | None) -> str:
        caplog.clear()
        async with (
            open_libp2p(Identity.generate(), listen=LOOPBACK, swarm_key=listener) as far,
            open_libp2p(Identity.generate(), listen=[], swarm_key=dialler) as near,
        ):
            with pytest.raises(PeerUnreachable) as refused:
                await near.connect(far.local)
            with trio.fail_after(5):
                while len(caplog.records) < 2:
                    await trio.sleep(0.01)
        return str(refused.value)

    other = SwarmKey(b"o" * 32)
    with caplog.at_level(logging.INFO):
        assert "gossamer join 'INVITE'" in await connect_error(KEY, other)
        assert "different swarm key" in caplog.text
        assert "gossamer invite" in await connect_error(KEY, None)
        assert "before the handshake" in caplog.text
        assert "gossamer join 'INVITE'" in await connect_error(None, KEY)
        assert "no swarm key" in caplog.text
    for key in (KEY, other):
        assert key.text not in caplog.text
        assert key.secret.hex() not in caplog.text
