"""The relay service over real sockets: circuits, limits and refusals."""

import contextlib
from dataclasses import replace
from typing import Any

import pytest
import trio

from gossamer.common.errors import CallRefused, MalformedMessage, PeerUnreachable, StreamBroken
from gossamer.p2p.circuits import circuit_address, split_circuit
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Status,
    StopMessage,
    receive,
)
from gossamer.p2p.libp2p.relay.server import RelayService
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.transport import ProtocolName
from tests.p2p.libp2p.relay.relayed_hosts import (
    ECHO,
    FAST,
    LIMITS,
    ask_echo,
    open_host,
    open_relayed_pair,
)


@pytest.mark.parametrize("is_member_at", ["relay", "hidden", "both"])
async def test_detour_needs_no_reservation_but_membership_at_the_relay_and_the_target(
    is_member_at: str,
) -> None:
    async with open_relayed_pair(reserve=False) as hosts:
        relay, hidden, dialler = hosts.relay.local.peer, hosts.hidden.local.peer, hosts.dialler.local.peer
        hosts.relay.offer_relay(False)
        hosts.relay.allow_detours(lambda peer: is_member_at != "hidden")
        hosts.hidden.allow_detours(lambda peer: is_member_at != "relay")
        await hosts.dialler.connect(hosts.relay.local)
        if is_member_at != "both":
            with pytest.raises(PeerUnreachable):
                await hosts.dialler.connect_through(hidden, relay)
            return
        await hosts.dialler.connect_through(hidden, relay)
        assert await ask_echo(hosts.dialler, hidden, b"hello") == b"hello"
        assert hosts.dialler.relay_of(hidden) == hosts.hidden.relay_of(dialler) == relay


async def test_detour_replaces_a_limited_circuit() -> None:
    limited = replace(LIMITS, relay_circuit_bytes_max=128 << 10)
    async with open_relayed_pair(limits=limited) as hosts, open_host(terms=FAST) as neighbour:
        hidden, data = hosts.hidden.local.peer, bytes(1 << 20)
        await hosts.dialler.connect(hosts.circuit)
        assert await hosts.dialler.request_size(hidden) is not None
        for host in (hosts.hidden, hosts.dialler, neighbour):
            host.allow_detours(lambda peer: True)
        for host in (hosts.hidden, hosts.dialler):
            await host.connect(neighbour.local)
        assert await ask_echo(hosts.hidden, neighbour.local.peer, b"connected") == b"connected"
        await hosts.dialler.connect_through(hidden, neighbour.local.peer)
        assert await hosts.dialler.request_size(hidden) is None
        assert await ask_echo(hosts.dialler, hidden, data) == data
        assert hosts.hidden.relay_of(hosts.dialler.local.peer) == neighbour.local.peer


async def test_undiallable_peer_is_reached_through_relay() -> None:
    async with open_relayed_pair() as hosts:
        hidden, dialler = hosts.hidden.local.peer, hosts.dialler.local.peer
        assert hosts.hidden.local.addresses == ()
        await hosts.dialler.connect(hosts.circuit)
        assert hosts.dialler.relay_of(hidden) == hosts.hidden.relay_of(dialler) == hosts.relay.local.peer
        assert hosts.dialler.host_of(hidden) is hosts.hidden.host_of(dialler) is None
        assert hosts.hidden.host_of(hosts.relay.local.peer) == "127.0.0.1"
        assert hosts.dialler.dialled(hidden) == hosts.circuit.addresses[0]
        data = bytes(range(256)) * 8192
        assert await ask_echo(hosts.dialler, hidden, data) == data
        assert await ask_echo(hosts.hidden, dialler, b"and back") == b"and back"
        assert hosts.relay.relay is not None
        assert hosts.relay.relay.circuits == 1
        # Both directions, plus a little overhead for encryption, framing and pings.
        assert 2 * len(data) < hosts.relay.relay.bytes_relayed < 2.05 * len(data)
        await hosts.dialler.disconnect(hidden, "done")
        with trio.fail_after(2):
            while hosts.relay.relay.circuits or dialler in hosts.hidden.peers():
                await trio.sleep(0.01)


async def test_swarm_key_is_required_through_relay() -> None:
    key = SwarmKey(b"k" * 32)
    async with open_relayed_pair(swarm_key=key) as hosts, open_host(swarm_key=None) as stranger:
        await hosts.dialler.connect(hosts.circuit)
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, b"ours") == b"ours"
        with pytest.raises(PeerUnreachable):
            await stranger.connect(hosts.circuit)


async def test_source_named_by_relay_must_prove_its_id() -> None:
    async with open_relayed_pair() as hosts, open_host() as other:
        stream = await hosts.relay.open_stream(hosts.hidden.local.peer, STOP_PROTOCOL)
        request = StopMessage(type=StopMessage.CONNECT)
        request.peer.id = id_bytes(other.local.peer)
        await send(stream, request)
        assert (await receive(stream, StopMessage)).status == Status.OK
        carrier = await hosts.dialler._handshake.dial(stream, hosts.hidden.local.peer)
        assert await carrier.receive_some() == b""  # The hidden host disconnected the impostor.
        assert hosts.dialler.local.peer not in hosts.hidden.peers()


@pytest.mark.parametrize("offered", [True, False])
async def test_peer_without_reservation_is_unreachable(offered: bool) -> None:
    async with open_relayed_pair(reserve=False) as hosts:
        hosts.relay.offer_relay(offered)
        with pytest.raises(PeerUnreachable, match="no reservation"):
            await hosts.dialler.connect(hosts.circuit)
        if not offered:
            with pytest.raises(CallRefused, match="permission denied"):
                await hosts.hidden.hold_reservation(hosts.relay.local.peer, lambda: None)


async def test_circuit_is_accepted_only_from_reserved_relay() -> None:
    async with open_relayed_pair() as hosts:
        await hosts.hidden.connect(hosts.dialler.local)
        stream = await hosts.dialler.open_stream(hosts.hidden.local.peer, STOP_PROTOCOL)
        request = StopMessage(type=StopMessage.CONNECT)
        request.peer.id = id_bytes(hosts.dialler.local.peer)
        await send(stream, request)
        assert (await receive(stream, StopMessage)).status == Status.PERMISSION_DENIED


async def test_a_reservation_ends_with_its_stream_and_with_the_connection() -> None:
    async with open_relayed_pair(reserve=False) as hosts:
        assert hosts.relay.relay is not None
        for end in ("stream", "connection"):
            await hosts.hidden.connect(hosts.relay.local)
            async with trio.open_nursery() as nursery:
                held = trio.Event()

                async def hold(held: trio.Event = held) -> None:
                    with contextlib.suppress(StreamBroken):
                        await hosts.hidden.hold_reservation(hosts.relay.local.peer, held.set)

                nursery.start_soon(hold)
                await held.wait()
                assert hosts.relay.relay.reserved() == [hosts.hidden.local.peer]
                if end == "stream":
                    nursery.cancel_scope.cancel()
                else:
                    await hosts.hidden.disconnect(hosts.relay.local.peer, "enough")
            with trio.fail_after(2):
                while hosts.relay.relay.reserved():
                    await trio.sleep(0.01)


async def test_reservations_are_renewed_before_they_expire() -> None:
    async with open_relayed_pair(limits=replace(LIMITS, relay_reservation_s=0.4)) as hosts:
        assert hosts.relay.relay is not None
        for _ in range(30):
            assert hosts.relay.relay.reserved() == [hosts.hidden.local.peer]
            await trio.sleep(0.05)
        assert len(hosts.relay.idle_peers()) == 0, "a reservation must not look idle"


async def test_circuit_data_and_duration_are_limited(monkeypatch) -> None:
    splice = RelayService._splice
    totals = []  # Taken as each circuit ends, because the next one may begin at once.

    async def counted(service, *streams):
        try:
            await splice(service, *streams)
        finally:
            totals.append(service.bytes_relayed)

    monkeypatch.setattr(RelayService, "_splice", counted)
    async with open_relayed_pair(limits=replace(LIMITS, relay_circuit_bytes_max=200_000)) as hosts:
        await hosts.dialler.connect(hosts.circuit)
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, bytes(50_000)) == bytes(50_000)
        with pytest.raises((trio.BrokenResourceError, PeerUnreachable, ExceptionGroup)):
            await ask_echo(hosts.dialler, hosts.hidden.local.peer, bytes(100_000))
        assert totals[0] == 200_000
        with trio.fail_after(2):
            while hosts.hidden.local.peer in hosts.dialler.peers():
                await trio.sleep(0.01)
        await hosts.dialler.connect(hosts.circuit)
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, bytes(50_000)) == bytes(50_000)
    async with open_relayed_pair(limits=replace(LIMITS, relay_circuit_s_max=0.3)) as hosts:
        await hosts.dialler.connect(hosts.circuit)
        with trio.fail_after(2):
            while hosts.hidden.local.peer in hosts.dialler.peers():
                await trio.sleep(0.01)


async def test_relayed_traffic_is_rate_limited() -> None:
    async with open_relayed_pair(terms=replace(FAST, bytes_per_s_max=200_000)) as hosts:
        await hosts.dialler.connect(hosts.circuit)
        assert hosts.relay.relay is not None
        before, began_s = hosts.relay.relay.bytes_relayed, trio.current_time()
        await ask_echo(hosts.dialler, hosts.hidden.local.peer, bytes(100_000))
        took_s = trio.current_time() - began_s
        # The first chunk is sent immediately, so allow for one extra chunk.
        assert hosts.relay.relay.bytes_relayed - before <= 200_000 * took_s + (64 << 10)
        assert took_s > 0.6


async def test_reservations_and_circuits_are_limited() -> None:
    limits = replace(LIMITS, relay_reservations_max=1, relay_circuits_per_peer_max=1)
    async with (
        open_relayed_pair(limits=limits) as hosts,
        open_host(listens=False) as late,
        open_host() as second,
    ):
        await late.connect(hosts.relay.local)
        with pytest.raises(CallRefused, match="reservation refused"):
            await late.hold_reservation(hosts.relay.local.peer, lambda: None)
        await hosts.dialler.connect(hosts.circuit)
        with pytest.raises(PeerUnreachable, match="resource limit exceeded"):
            await second.connect(hosts.circuit)


async def test_circuits_cannot_be_nested() -> None:
    async with open_relayed_pair() as hosts:
        hosts.hidden.offer_relay(True)
        await hosts.dialler.connect(hosts.circuit)
        with pytest.raises(CallRefused, match="permission denied"):
            await hosts.dialler.hold_reservation(hosts.hidden.local.peer, lambda: None)


async def test_direct_connection_replaces_circuit() -> None:
    async with open_relayed_pair() as hosts:
        hidden, dialler = hosts.hidden.local.peer, hosts.dialler.local.peer
        await hosts.dialler.connect(hosts.circuit)
        events = hosts.dialler.peer_events()
        async with await hosts.dialler.open_stream(hidden, ECHO) as stream:
            await stream.send_all(b"before")
            # The hidden host can dial out, although it cannot be dialled.
            await hosts.hidden.connect(hosts.dialler.local, direct=True)
            assert hosts.hidden.relay_of(dialler) is None
            assert hosts.hidden.host_of(dialler) == "127.0.0.1"
            assert await stream.receive_some() == b"before", "open streams survive"
            assert hosts.relay.relay is not None
            assert hosts.relay.relay.circuits == 1
        with trio.fail_after(4):
            while hosts.relay.relay.circuits:
                await trio.sleep(0.01)
        assert await ask_echo(hosts.dialler, hidden, b"after") == b"after"
        with pytest.raises(trio.WouldBlock):
            events.receive_nowait()  # No peer connected or disconnected.
        await hosts.hidden.connect(hosts.dialler.local, direct=True)  # Already direct: a no-op.


async def test_probe_dial_leaves_no_connection() -> None:
    async with open_host() as near, open_host() as far, open_host() as other:
        events = far.peer_events()
        await near.answers_at(far.local.peer, far.local.addresses[0])
        with pytest.raises(PeerUnreachable, match="/tcp/1"):
            await near.answers_at(far.local.peer, "/ip4/127.0.0.1/tcp/1")
        with pytest.raises(PeerUnreachable):
            await near.answers_at(other.local.peer, far.local.addresses[0])
        assert near.peers() == far.peers() == frozenset()
        with pytest.raises(trio.WouldBlock):
            events.receive_nowait()


async def test_announced_addresses_keep_their_order() -> None:
    async with open_host() as host:
        (own,) = host.local.addresses
        host.announce(["/ip4/203.0.113.7/tcp/9"], ["/ip4/198.51.100.1/tcp/1/p2p/R/p2p-circuit"])
        assert host.local.addresses == (
            "/ip4/203.0.113.7/tcp/9",
            own,
            "/ip4/198.51.100.1/tcp/1/p2p/R/p2p-circuit",
        )
        host.announce([own])
        assert host.local.addresses == (own,)


@pytest.mark.parametrize(
    ("protocol", "data"),
    [
        (HOP_PROTOCOL, b"\xff\xff\xff\xff"),
        (HOP_PROTOCOL, b"\xa0\x7f"),
        (HOP_PROTOCOL, b"\x04nope"),
        (STOP_PROTOCOL, b"\x04nope"),
        (HOP_PROTOCOL, b"\x02\x08\x01"),
    ],
    ids=["endless length", "too long", "no protobuf", "no protobuf to stop", "no peer id"],
)
async def test_garbage_only_resets_its_stream(protocol: ProtocolName, data: bytes) -> None:
    async with open_relayed_pair() as hosts:
        await hosts.dialler.connect(hosts.relay.local)
        target = hosts.relay if protocol == HOP_PROTOCOL else hosts.hidden
        source = hosts.dialler if protocol == HOP_PROTOCOL else hosts.relay
        stream = await source.open_stream(target.local.peer, protocol)
        await stream.send_all(data)
        answer: Any = None
        with contextlib.suppress(trio.BrokenResourceError, MalformedMessage, StreamBroken):
            with trio.fail_after(2):
                answer = await receive(stream, HopMessage)
        assert answer is None or answer.status == Status.MALFORMED_MESSAGE
        await hosts.dialler.connect(hosts.circuit)
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, b"still") == b"still"


def test_circuit_addresses_are_recognized() -> None:
    relay = Identity.generate().peer
    through = circuit_address("/ip4/192.0.2.7/tcp/4100", relay)
    assert through == f"/ip4/192.0.2.7/tcp/4100/p2p/{relay}/p2p-circuit"
    assert split_circuit(through) == ("/ip4/192.0.2.7/tcp/4100", relay)
    for other in ("/ip4/192.0.2.7/tcp/4100", f"/ip4/192.0.2.7/tcp/4100/p2p/{relay}", f"{through}/p2p/x", ""):
        assert split_circuit(other) is None
