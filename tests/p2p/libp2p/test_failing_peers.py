"""Peers and relays that close early or never answer cause a clear error, not a hang."""

import pytest
import trio
import trio.testing

from gossamer.common.cbor import WireMessage
from gossamer.common.errors import (
    PeerUnreachable,
    StreamBroken,
    TransportError,
)
from gossamer.common.limits import Limits
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.libp2p.relay.messages import HOP_PROTOCOL, HopMessage
from gossamer.p2p.libp2p.security.admission import Admission
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake, _Pattern
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName
from tests.p2p.libp2p.relay.relayed_hosts import open_host


class Ping(WireMessage, frozen=True):
    """An empty request."""


async def test_sending_on_a_closed_stream() -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.aclose()
    with pytest.raises(StreamBroken, match="could not send"):
        await send(ours, HopMessage(type=HopMessage.RESERVE))
    with pytest.raises(StreamBroken, match="could not send"):
        await NoiseHandshake(Identity.generate(), Admission(SwarmKey(bytes(32)))).answer(ours)


async def test_a_handshake_that_skips_the_identity_check_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new release of the Noise library might stop calling our check."""
    monkeypatch.setattr(_Pattern, "_check_identity_key", lambda self, payload: None)
    async with open_host() as one, open_host() as other:
        with pytest.raises(TransportError, match="not checked"):
            await one.connect(other.local)


async def test_a_peer_without_an_address() -> None:
    async with open_host() as host:
        with pytest.raises(PeerUnreachable, match="no address is known"):
            await host.connect(PeerInfo(Identity.generate().peer, ()))


async def test_a_peer_that_ends_a_call_without_a_reply() -> None:
    protocol = ProtocolName("/test/silent/1")

    async def hang_up(_: PeerId, stream: trio.abc.HalfCloseableStream) -> None:
        await stream.send_eof()

    async with open_host() as one, open_host() as other:
        other.serve(protocol, hang_up)
        await one.connect(other.local)
        with pytest.raises(StreamBroken, match="without a reply"):
            await call(one, other.local.peer, protocol, Ping(), Ping, timeout_s=5)


async def test_a_relay_that_does_not_answer() -> None:
    async def stay_silent(*_: object) -> None:
        await trio.sleep_forever()

    async with (
        open_host() as relay,
        open_host(limits=Limits(stream_timeout_s=0.2, dial_timeout_s=5.0)) as dialler,
    ):
        relay.serve(HOP_PROTOCOL, stay_silent)
        address = circuit_address(relay.local.addresses[0], relay.local.peer)
        with pytest.raises(PeerUnreachable, match=r"did not answer within 0\.2 s"):
            await dialler.connect(PeerInfo(Identity.generate().peer, (address,)))
