"""Identify and ping: what a peer of libp2p is told, what it may say, and how long it may stay."""

from __future__ import annotations

import random

import pytest
import trio
import trio.testing
from libp2p.identity.identify.pb.identify_pb2 import Identify as IdentifyMessage

from gossamer.common.errors import CallTimeout, GossamerError, MalformedMessage, StreamBroken
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols import delimited
from gossamer.p2p.libp2p.protocols.binary_addresses import packed, unpacked
from gossamer.p2p.libp2p.protocols.identify import (
    IDENTIFY_BYTES_MAX,
    IDENTIFY_PROTOCOL,
    PING_BYTES,
    PING_PROTOCOL,
)
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.transport import PeerId, ProtocolName
from tests.p2p.garbage import mangled

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]


async def test_two_nodes_tell_each_other_where_they_are() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK) as host,
        open_libp2p(Identity.generate(), listen=[]) as guest,
    ):
        await guest.connect(host.local)
        said = await guest.identify.ask(host.local.peer)
        assert said.agent == "gossamer"
        assert said.listens == host.local.addresses
        assert {IDENTIFY_PROTOCOL, PING_PROTOCOL} <= said.protocols
        # As the other side sees the connection that it was asked on, in both directions.
        heard = await host.identify.ask(guest.local.peer)
        assert heard.listens == ()
        assert heard.observed == host.local.addresses[0]
        assert said.observed is not None
        assert said.observed.startswith("/ip4/127.0.0.1/tcp/")
        assert said.observed != host.local.addresses[0]


async def test_a_ping_comes_back_as_often_as_it_is_sent() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK) as host,
        open_libp2p(Identity.generate(), listen=[]) as guest,
    ):
        await guest.connect(host.local)
        stream = await guest.open_stream(host.local.peer, PING_PROTOCOL)
        for number in range(3):
            await stream.send_all(bytes([number]) * PING_BYTES)
            assert await delimited.receive_exactly(stream, PING_BYTES) == bytes([number]) * PING_BYTES
        await stream.send_eof()
        assert await stream.receive_some() == b""


async def test_who_says_nothing_of_itself_is_not_waited_for() -> None:
    async with open_libp2p(Identity.generate(), listen=[], limits=Limits(call_timeout_s=0.05)) as asker:
        silent, _far = trio.testing.memory_stream_pair()

        async def open_stream(peer: PeerId, protocol: ProtocolName) -> FlowStream:
            return resettable(silent)

        asker.open_stream = open_stream  # type: ignore[method-assign]
        with pytest.raises(CallTimeout, match="did not say who it is"):
            await asker.identify.ask(PeerId("it"))


async def test_what_a_stranger_says_of_itself_is_bounded() -> None:
    """Too much, nothing, and bytes that are no message: each is an error of ours, and costs no more than that."""
    honest = IdentifyMessage(
        agent_version="go-libp2p",
        listen_addrs=[
            packed("/ip4/45.1.2.3/tcp/4001"),
            b"\xff" * 20,
            packed("/ip4/45.1.2.3/udp/4001/quic-v1"),
        ],
        protocols=["/ipfs/kad/1.0.0"],
    ).SerializeToString()
    rng = random.Random(5)
    answers = [
        delimited.varint(len(honest)) + honest,
        delimited.varint(IDENTIFY_BYTES_MAX + 1),
        b"\xff" * 9,
        b"",
        *(delimited.varint(len(data)) + data for data in (mangled(honest, rng) for _ in range(60))),
    ]
    async with open_libp2p(Identity.generate(), listen=[]) as asker:
        host = _Telling(answers)
        asker.open_stream = host.open_stream  # type: ignore[method-assign,assignment]
        said = await asker.identify.ask(PeerId("it"))
        assert said.listens == ("/ip4/45.1.2.3/tcp/4001", "/ip4/45.1.2.3/udp/4001/quic-v1")
        assert said.observed is None
        with pytest.raises(MalformedMessage, match="the limit is 8192"):
            await asker.identify.ask(PeerId("it"))
        with pytest.raises(MalformedMessage, match="too long"):
            await asker.identify.ask(PeerId("it"))
        with pytest.raises(StreamBroken):
            await asker.identify.ask(PeerId("it"))
        while host.left:
            try:
                await asker.identify.ask(PeerId("it"))
            except GossamerError:
                continue


def test_addresses_of_strangers_are_read_or_left_out() -> None:
    rng = random.Random(7)
    known = [packed(text) for text in ("/ip4/45.1.2.3/tcp/4001", "/dnsaddr/bootstrap.example")]
    assert unpacked(known, 1) == ("/ip4/45.1.2.3/tcp/4001",)
    assert unpacked([b"", b"\x04" * 300], 9) == ()
    for _ in range(2000):
        for text in unpacked([mangled(rng.choice(known), rng), rng.randbytes(rng.randrange(64))], 2):
            assert text.startswith("/")


class _Telling:
    """Whose streams say one of ``left`` each, and end."""

    def __init__(self, left: list[bytes]) -> None:
        self.left = left

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> FlowStream:
        near, far = trio.testing.memory_stream_pair()
        await far.send_all(self.left.pop(0))
        await far.send_eof()
        return resettable(near)


def resettable(stream: trio.StapledStream) -> FlowStream:
    """As much of a FlowStream as whoever asks has use for."""
    stream.reset = lambda reason: None  # type: ignore[attr-defined]
    return stream  # type: ignore[return-value]
