"""Circuits through public relays: kept apart from the swarm, and replaced by direct connections."""

import contextlib
from collections.abc import AsyncIterator

import pytest

from gossamer.common.errors import NotAllowed, PeerUnreachable, ProtocolUnsupported, SwarmKeyMismatch
from gossamer.common.limits import Limits
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p import relay_access
from gossamer.p2p.libp2p.relay.hole_punching import TRIES_MAX
from gossamer.p2p.libp2p.transport import Libp2pTransport
from gossamer.p2p.transport import PeerInfo
from tests.p2p.libp2p.public_relays import PublicRelay, eventually, open_public_relay
from tests.p2p.libp2p.relay.relayed_hosts import ECHO, FAST, ask_echo, open_host
from tests.p2p.libp2p.relay.simultaneous_open import FakeSimultaneousOpen, fake_open  # noqa: F401 - a fixture

KEY = SwarmKey(b"k" * 32)
LIMITS = Limits()
SWARMS = pytest.mark.parametrize("key", [None, KEY], ids=["open", "private"])


@contextlib.asynccontextmanager
async def open_hidden(*circuits: str, **options) -> AsyncIterator[Libp2pTransport]:
    async with open_host(listens=False, through=circuits, limits=LIMITS, **options) as host:
        await eventually(lambda: set(host.local.addresses) == set(circuits))
        yield host


@contextlib.asynccontextmanager
async def open_pair(
    key: SwarmKey | None = None, *, rsa_key: bool = False
) -> AsyncIterator[tuple[PublicRelay, Libp2pTransport, Libp2pTransport]]:
    """A public relay, a host that is reachable only through it, and a caller without an open port."""
    async with (
        open_public_relay(rsa_key=rsa_key) as relay,
        open_hidden(relay.circuit, swarm_key=key) as hidden,
        open_hidden(swarm_key=key) as caller,
    ):
        yield relay, hidden, caller


@SWARMS
@pytest.mark.parametrize("rsa_key", [False, True], ids=["ed25519", "rsa"])
async def test_a_public_relay_carries_circuits_and_gets_no_access_to_the_swarm(key, rsa_key) -> None:
    async with open_pair(key, rsa_key=rsa_key) as (relay, hidden, caller):
        await caller.connect(relay.circuit_to(hidden))
        assert await ask_echo(caller, hidden.local.peer, b"through") == b"through"
        assert caller.peers() == {hidden.local.peer}
        assert hidden.peers() == {caller.local.peer}
        assert caller.limited_peers() == [hidden.local.peer]
        for host in (hidden, caller):
            with pytest.raises(ProtocolUnsupported):
                await (await relay.transport.open_stream(host.local.peer, ECHO)).wait_agreed()
            reply = await relay.transport.identify.ask(host.local.peer)
            assert reply.listen_addresses == ()
            assert all(protocol.startswith(("/ipfs/", "/libp2p/")) for protocol in reply.protocols)


@pytest.mark.parametrize("other", [None, SwarmKey(b"x" * 32)], ids=["no key", "another key"])
async def test_the_swarm_key_is_required_inside_the_circuit(other) -> None:
    async with open_pair(KEY) as (relay, hidden, _), open_hidden(swarm_key=other) as stranger:
        with pytest.raises(SwarmKeyMismatch):
            await stranger.connect(relay.circuit_to(hidden))
        assert not hidden.peers()


async def test_an_allow_list_applies_to_the_caller_and_not_to_the_public_relay() -> None:
    async with (
        open_public_relay() as relay,
        open_hidden() as friend,
        open_hidden() as stranger,
        open_hidden(relay.circuit, allowed=[friend.local.peer]) as hidden,
    ):
        await friend.connect(relay.circuit_to(hidden))
        with pytest.raises(NotAllowed):
            await stranger.connect(relay.circuit_to(hidden))
        assert hidden.peers() == {friend.local.peer}


@SWARMS
async def test_a_relay_that_is_a_member_is_connected_as_one_and_sees_no_bad_handshake(key) -> None:
    async with open_host(limits=LIMITS, terms=FAST, swarm_key=key) as member:
        member.offer_relay(True)
        circuit = circuit_address(member.local.addresses[0], member.local.peer)
        async with open_hidden(circuit, swarm_key=key) as hidden:
            assert await ask_echo(hidden, member.local.peer, b"member") == b"member"
            assert not hidden.relay_access.public_relays
            assert not hidden.relay_access.public.peers()
            assert not member.traffic().connections_refused


@SWARMS
async def test_limited_circuit_is_upgraded_automatically_and_after_reconnect(
    fake_open: FakeSimultaneousOpen,  # noqa: F811
    key,
) -> None:
    async with open_pair(key) as (relay, hidden, caller):
        for _ in range(2):
            await caller.connect(relay.circuit_to(hidden))
            await eventually(lambda: caller.host_of(hidden.local.peer) and hidden.host_of(caller.local.peer))
            data = bytes(1 << 20)
            assert await ask_echo(caller, hidden.local.peer, data) == data
            await caller.disconnect(hidden.local.peer, "for now")
            await eventually(lambda: not hidden.peers())
    assert len(fake_open.dialled) == 4


async def test_a_caller_with_an_open_port_is_dialled_when_punching_fails(
    fake_open: FakeSimultaneousOpen,  # noqa: F811
) -> None:
    fake_open.failures = 100
    async with open_pair() as (relay, hidden, _), open_host(limits=LIMITS) as caller:
        await caller.connect(relay.circuit_to(hidden))
        await eventually(lambda: hidden.dialled(caller.local.peer) == caller.local.addresses[0])


async def test_after_a_failed_punch_the_circuit_serves_until_a_member_can_relay(
    fake_open: FakeSimultaneousOpen,  # noqa: F811
) -> None:
    fake_open.failures = 100
    async with open_public_relay() as relay, open_host(limits=LIMITS, terms=FAST) as member:
        member.offer_relay(True)
        ample = circuit_address(member.local.addresses[0], member.local.peer)
        async with open_hidden(relay.circuit, ample) as hidden, open_hidden() as caller:
            await caller.connect(relay.circuit_to(hidden))
            await eventually(lambda: len(fake_open.dialled) == 2 * TRIES_MAX)
            assert await ask_echo(caller, hidden.local.peer, b"still") == b"still"
            assert caller.limited_peers() == [hidden.local.peer]
            await caller.connect(member.local)
            with pytest.raises(PeerUnreachable):
                await caller.connect(hidden.local, direct=True)
            await caller.connect_through(hidden.local.peer, member.local.peer)
            assert caller.limited_peers() == []


async def test_unused_connections_to_the_public_network_are_closed(monkeypatch) -> None:
    monkeypatch.setattr(relay_access, "IDLE_S", 0.5)
    async with (
        open_public_relay() as relay,
        open_public_relay() as other,
        open_hidden(relay.circuit) as hidden,
    ):
        public = hidden.relay_access.public
        await public.connect(other.record)
        await eventually(lambda: other.record.peer not in public.peers())
        assert public.peers() == {relay.record.peer}


@SWARMS
async def test_a_relay_that_is_gone_makes_the_peer_unreachable(key) -> None:
    gone = circuit_address("/ip4/127.0.0.1/tcp/9", Identity.generate().peer)
    async with open_hidden(swarm_key=key) as caller:
        with pytest.raises(PeerUnreachable, match="refused"):
            await caller.connect(PeerInfo(Identity.generate().peer, (gone,)))
