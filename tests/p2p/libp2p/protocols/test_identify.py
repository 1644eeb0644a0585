"""Identify and ping, including untrusted and missing replies."""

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
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address, unpack_addresses
from gossamer.p2p.libp2p.protocols.identify import (
    IDENTIFY_BYTES_MAX,
    IDENTIFY_PROTOCOL,
    PING_BYTES,
    PING_PROTOCOL,
)
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.p2p.streams.frames import varint
from gossamer.p2p.transport import PeerId, ProtocolName
from tests.p2p.garbage import mangled

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]


async def test_identify_reports_listen_and_observed_addresses() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK) as host,
        open_libp2p(Identity.generate(), listen=[]) as dialler,
    ):
        await dialler.connect(host.local)
        reply = await dialler.identify.ask(host.local.peer)
        assert reply.agent == "gossamer"
        assert reply.listen_addresses == host.local.addresses
        assert {IDENTIFY_PROTOCOL, PING_PROTOCOL} <= reply.protocols
        # Each side reports the address that it observes on the same connection.
        reverse_reply = await host.identify.ask(dialler.local.peer)
        assert reverse_reply.listen_addresses == ()
        assert reverse_reply.observed == host.local.addresses[0]
        assert reply.observed is not None
        assert reply.observed.startswith("/ip4/127.0.0.1/tcp/")
        assert reply.observed != host.local.addresses[0]


async def test_every_ping_is_echoed() -> None:
    async with (
        open_libp2p(Identity.generate(), listen=LOOPBACK) as host,
        open_libp2p(Identity.generate(), listen=[]) as dialler,
    ):
        await dialler.connect(host.local)
        stream = await dialler.open_stream(host.local.peer, PING_PROTOCOL)
        for number in range(3):
            await stream.send_all(bytes([number]) * PING_BYTES)
            assert await delimited.receive_exactly(stream, PING_BYTES) == bytes([number]) * PING_BYTES
        await stream.send_eof()
        assert await stream.receive_some() == b""


async def test_identify_times_out() -> None:
    async with open_libp2p(Identity.generate(), listen=[], limits=Limits(call_timeout_s=0.05)) as dialler:
        silent, _far = trio.testing.memory_stream_pair()

        async def open_stream(peer: PeerId, protocol: ProtocolName) -> FlowStream:
            return resettable(silent)

        dialler.open_stream = open_stream  # type: ignore[method-assign]
        with pytest.raises(CallTimeout, match="identify"):
            await dialler.identify.ask(PeerId("it"))


async def test_untrusted_identify_reply_is_bounded() -> None:
    """Oversized, empty and malformed replies raise a GossamerError and nothing else."""
    honest = IdentifyMessage(
        agent_version="go-libp2p",
        listen_addrs=[
            pack_address("/ip4/45.1.2.3/tcp/4001"),
            b"\xff" * 20,
            pack_address("/ip4/45.1.2.3/udp/4001/quic-v1"),
        ],
        protocols=["/ipfs/kad/1.0.0"],
    ).SerializeToString()
    rng = random.Random(5)
    answers = [
        varint(len(honest)) + honest,
        varint(IDENTIFY_BYTES_MAX + 1),
        b"\xff" * 9,
        b"",
        *(varint(len(data)) + data for data in (mangled(honest, rng) for _ in range(60))),
    ]
    async with open_libp2p(Identity.generate(), listen=[]) as dialler:
        host = _ScriptedHost(answers)
        dialler.open_stream = host.open_stream  # type: ignore[method-assign,assignment]
        reply = await dialler.identify.ask(PeerId("it"))
        assert reply.listen_addresses == ("/ip4/45.1.2.3/tcp/4001", "/ip4/45.1.2.3/udp/4001/quic-v1")
        assert reply.observed is None
        with pytest.raises(MalformedMessage, match="the limit is 8192"):
            await dialler.identify.ask(PeerId("it"))
        with pytest.raises(MalformedMessage, match="too long"):
            await dialler.identify.ask(PeerId("it"))
        with pytest.raises(StreamBroken):
            await dialler.identify.ask(PeerId("it"))
        while host.forget:
            try:
                await dialler.identify.ask(PeerId("it"))
            except GossamerError:
                continue


def test_invalid_binary_addresses_are_skipped() -> None:
    rng = random.Random(7)
    known = [pack_address(text) for text in ("/ip4/45.1.2.3/tcp/4001", "/dnsaddr/bootstrap.example")]
    assert unpack_addresses(known, 1) == ("/ip4/45.1.2.3/tcp/4001",)
    assert unpack_addresses([b"", b"\x04" * 300], 9) == ()
    for _ in range(2000):
        for text in unpack_addresses([mangled(rng.choice(known), rng), rng.randbytes(rng.randrange(64))], 2):
            assert text.startswith("/")


class _ScriptedHost:
    """Each stream that it opens delivers the next entry of ``left`` and ends."""

    def __init__(self, left: list[bytes]) -> None:
        self.forget = left

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> FlowStream:
        near, far = trio.testing.memory_stream_pair()
        await far.send_all(self.forget.pop(0))
        await far.send_eof()
        return resettable(near)


def resettable(stream: trio.StapledStream) -> FlowStream:
    """Add the one FlowStream method that the identify client needs."""
    stream.reset = lambda reason: None  # type: ignore[attr-defined]
    return stream  # type: ignore[return-value]
