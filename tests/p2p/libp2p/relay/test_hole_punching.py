"""DCUtR between two peers on loopback. tests/process covers real NATs."""

import contextlib

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.relay import hole_punching
from gossamer.p2p.libp2p.relay.hole_punching import DCUTR_PROTOCOL, MESSAGE_BYTES_MAX, TRIES_MAX
from gossamer.p2p.libp2p.relay.messages import HolePunch
from gossamer.p2p.libp2p.tcp.port_reuse import Endpoint, dial_from, local_endpoint, share_port
from gossamer.p2p.transport import PeerInfo
from tests.p2p.libp2p.relay.relayed_hosts import ECHO, RelayedPair, ask_echo, open_relayed_pair
from tests.p2p.libp2p.relay.simultaneous_open import FakeSimultaneousOpen
from tests.p2p.libp2p.relay.simultaneous_open import fake_open as fake_open


async def go_direct(hosts: RelayedPair) -> None:
    """Try a direct connection from both ends. Only the side that accepted the circuit initiates a hole punch."""
    no_addresses = ()
    with pytest.raises(PeerUnreachable):
        await hosts.dialler.connect(PeerInfo(hosts.hidden.local.peer, no_addresses), direct=True)
    await hosts.hidden.connect(PeerInfo(hosts.dialler.local.peer, no_addresses), direct=True)


@pytest.mark.sweep
@pytest.mark.parametrize("failures", [0, TRIES_MAX - 1])
@pytest.mark.parametrize("key", [None, SwarmKey(b"k" * 32)], ids=["open", "private"])
async def test_punched_connection_replaces_circuit(
    fake_open: FakeSimultaneousOpen, failures: int, key: SwarmKey | None
) -> None:
    fake_open.failures = failures
    async with open_relayed_pair(swarm_key=key) as hosts:
        hidden, dialler = hosts.hidden.local.peer, hosts.dialler.local.peer
        await hosts.dialler.connect(hosts.circuit)
        events = hosts.dialler.peer_events(), hosts.hidden.peer_events()
        async with await hosts.dialler.open_stream(hidden, ECHO) as stream:
            await stream.send_all(b"before")
            await go_direct(hosts)
            with trio.fail_after(5):
                while hosts.dialler.relay_of(hidden) or hosts.hidden.relay_of(dialler):
                    await trio.sleep(0.01)
            assert await stream.receive_some() == b"before", "open streams survive"
        assert hosts.hidden.host_of(dialler) == hosts.dialler.host_of(hidden) == "127.0.0.1"
        # A punched address is not reusable, so it is not reported as dialled.
        assert hosts.hidden.dialled(dialler) is None
        assert await ask_echo(hosts.dialler, hidden, b"there") == b"there"
        assert await ask_echo(hosts.hidden, dialler, b"and back") == b"and back"
        assert hosts.relay.relay is not None
        with trio.fail_after(5):
            while hosts.relay.relay.circuits:
                await trio.sleep(0.01)
        for subscription in events:
            with pytest.raises(trio.WouldBlock):
                subscription.receive_nowait()  # No peer connected or disconnected.
    # Each side dials from its own observed endpoint to the other's.
    (near, to_far), (far, to_near) = fake_open.dialled[-2:]
    assert (to_far, to_near) == ((far,), (near,))


async def test_failed_punch_keeps_circuit_and_is_rate_limited(fake_open: FakeSimultaneousOpen) -> None:
    fake_open.failures = 100
    async with open_relayed_pair() as hosts:
        await hosts.dialler.connect(hosts.circuit)
        for _ in range(3):
            with pytest.raises(PeerUnreachable):
                await go_direct(hosts)
        assert len(fake_open.dialled) == 2 * TRIES_MAX, "the other side takes part once a minute"
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, b"still") == b"still"


async def test_non_public_addresses_are_not_dialled() -> None:
    async with open_relayed_pair() as hosts:
        await hosts.dialler.connect(hosts.circuit)
        with pytest.raises(PeerUnreachable):
            await go_direct(hosts)
    usable = ["/ip4/45.3.0.1/tcp/9", "/ip6/2600::1/tcp/9"]
    others = ["/ip4/10.0.0.1/tcp/9", "/ip4/224.0.0.1/tcp/9", "/dns4/example.org/tcp/9", "/ip4/45.3.0.1/udp/9"]
    assert [hole_punching._public_endpoint(each) for each in usable] == [("45.3.0.1", 9), ("2600::1", 9)]
    assert not any(hole_punching._public_endpoint(each) for each in others)


@pytest.mark.parametrize(
    "messages",
    [
        [HolePunch(type=HolePunch.SYNC)],
        [HolePunch(type=HolePunch.CONNECT), HolePunch(type=HolePunch.CONNECT)],
        [HolePunch(type=HolePunch.CONNECT, ObsAddrs=[b"none", pack_address("/ip4/10.0.0.1/tcp/1")])],
        [],
    ],
    ids=["no connect", "no sync", "no address and no sync", "nothing"],
)
async def test_invalid_exchange_only_resets_its_stream(
    fake_open: FakeSimultaneousOpen, messages: list[HolePunch]
) -> None:
    async with open_relayed_pair() as hosts:
        await hosts.dialler.connect(hosts.circuit)
        stream = await hosts.hidden.open_stream(hosts.dialler.local.peer, DCUTR_PROTOCOL)
        for message in messages:
            await send(stream, message)
        with contextlib.suppress(Exception), trio.fail_after(5):
            while True:
                await receive(stream, HolePunch, bytes_max=MESSAGE_BYTES_MAX)
        assert not fake_open.dialled
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, b"still") == b"still"


async def test_peer_without_dcutr_stays_relayed(fake_open: FakeSimultaneousOpen) -> None:
    async with open_relayed_pair() as hosts:
        del hosts.dialler._protocols._handlers[DCUTR_PROTOCOL]
        await hosts.dialler.connect(hosts.circuit)
        with pytest.raises(PeerUnreachable):
            await go_direct(hosts)
        assert not fake_open.dialled
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, b"still") == b"still"


async def test_dial_reuses_port_of_existing_connection() -> None:
    relay, other = [(await trio.open_tcp_listeners(0, host="127.0.0.1"))[0] for _ in range(2)]
    target: Endpoint = other.socket.getsockname()
    async with relay, await trio.open_tcp_stream(*relay.socket.getsockname()) as to_relay:
        share_port(to_relay.socket)
        own = local_endpoint(to_relay)
        assert own is not None
        async with other:
            dialled = await dial_from(own, [target, ("::1", 9)], timeout_s=10)
            assert dialled is not None
            accepted = await other.accept()
            assert accepted.socket.getpeername() == own
        assert await dial_from(own, [target], timeout_s=0.5) is None
        for each in (dialled, accepted):
            await each.aclose()
    assert local_endpoint(to_relay) is None
