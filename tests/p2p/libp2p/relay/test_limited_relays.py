"""Renewing circuits before a relay's limit is reached, and listening through a configured relay."""

import math
from dataclasses import replace

import pytest
import trio

from gossamer.common.errors import AddressError
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p import relay_listening
from gossamer.p2p.libp2p.circuit_limits import CircuitBudget
from gossamer.p2p.libp2p.mux.negotiation import select_multiplexer
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Limit,
    Status,
    StopMessage,
    receive,
)
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.p2p.libp2p.relay.relayed_hosts import (
    ECHO,
    FAST,
    LIMITS,
    RelayedPair,
    ask_echo,
    open_host,
    open_relayed_pair,
)

NARROW = replace(LIMITS, relay_circuit_bytes_max=1 << 17, relay_circuit_s_max=120.0)
"""The default limits of js-libp2p's relays."""


async def spend(hosts: RelayedPair, size: int) -> None:
    """Transfer ``size`` bytes through the circuit in requests of the recommended size."""
    hidden = hosts.hidden.local.peer
    while size > 0:
        portion = await hosts.dialler.request_size(hidden)
        assert portion is not None
        data = bytes(portion // 2)
        assert await ask_echo(hosts.dialler, hidden, data) == data
        size -= portion


async def test_renewal_allows_transfers_beyond_relay_limit() -> None:
    async with open_relayed_pair(limits=NARROW) as hosts:
        hidden = hosts.hidden.local.peer
        await hosts.dialler.connect(hosts.circuit)
        events = hosts.dialler.peer_events(), hosts.hidden.peer_events()
        async with await hosts.dialler.open_stream(hidden, ECHO) as stream:
            await stream.send_all(b"before")
            await spend(hosts, 4 * NARROW.relay_circuit_bytes_max)
            assert await stream.receive_some() == b"before", "open streams survive"
        for subscription in events:
            with pytest.raises(trio.WouldBlock):
                subscription.receive_nowait()  # No peer connected or disconnected.
        assert hosts.relay.relay is not None
        with trio.fail_after(10):
            while hosts.relay.relay.circuits > 1:
                await trio.sleep(0.01)


async def test_circuit_is_renewed_before_duration_limit() -> None:
    limits = replace(NARROW, relay_circuit_s_max=2.0)
    async with open_relayed_pair(limits=limits) as hosts:
        await hosts.dialler.connect(hosts.circuit)
        events = hosts.dialler.peer_events()
        await trio.sleep(5)
        with pytest.raises(trio.WouldBlock):
            events.receive_nowait()


async def test_circuit_with_tiny_limit_is_not_renewed() -> None:
    async with open_relayed_pair(limits=replace(LIMITS, relay_circuit_bytes_max=4000)) as hosts:
        await hosts.dialler.connect(hosts.circuit)
        sent_before = hosts.dialler.traffic().bytes_sent
        assert await ask_echo(hosts.dialler, hosts.hidden.local.peer, bytes(1000)) == bytes(1000)
        await trio.sleep(0.5)
        assert hosts.relay.relay is not None
        assert hosts.relay.relay.circuits == 1
        assert hosts.dialler.traffic().bytes_sent - sent_before < 4000


async def test_generous_relay_needs_no_request_size() -> None:
    async with open_relayed_pair() as hosts:
        await hosts.dialler.connect(hosts.circuit)
        assert await hosts.dialler.request_size(hosts.hidden.local.peer) is None
        assert await hosts.dialler.request_size(hosts.relay.local.peer) is None


async def test_relay_limits_are_parsed() -> None:
    assert CircuitBudget(Limit()).request_size is None, "no limit"
    by_js = CircuitBudget(Limit(duration=120_000, data=1 << 17))
    assert by_js._seconds_max == 120
    assert by_js.request_size == 3 * (1 << 17) // 8
    assert CircuitBudget(Limit(duration=21_600, data=4 << 30)).request_size is None
    assert CircuitBudget(Limit(data=1 << 17))._seconds_max == math.inf


async def test_limit_from_reservation_applies_if_stop_message_has_none() -> None:
    async with open_relayed_pair(limits=NARROW) as hosts:
        stream = await hosts.relay.open_stream(hosts.hidden.local.peer, STOP_PROTOCOL)
        request = StopMessage(type=StopMessage.CONNECT)
        request.peer.id = id_bytes(hosts.dialler.local.peer)
        await send(stream, request)
        assert (await receive(stream, StopMessage)).status == Status.OK
        # The relay performs the dialler's handshake itself.
        carrier = await hosts.dialler._handshake.dial(stream, hosts.hidden.local.peer)
        await select_multiplexer(carrier, hosts.dialler.local.peer)
        with trio.fail_after(5):
            while hosts.dialler.local.peer not in hosts.hidden.peers():
                await trio.sleep(0.01)
        assert await hosts.hidden.request_size(hosts.dialler.local.peer) is not None


# --- listening through a relay ------------------------------------------------------------------------------


async def test_node_listening_through_relay_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_listening, "RETRY_S", 0.05)
    async with open_host(terms=FAST) as relay, open_host() as dialler:
        address = circuit_address(relay.local.addresses[0], relay.local.peer)
        async with open_host(listens=False, through=[address]) as hidden:
            assert hidden.local.addresses == ()
            relay.offer_relay(True)  # It declined at first.
            with trio.fail_after(10):
                while hidden.local.addresses != (address,):
                    await trio.sleep(0.01)
            assert hidden.relays() == {relay.local.peer}
            await dialler.connect(PeerInfo(hidden.local.peer, (address,)))
            assert dialler.relays() == {relay.local.peer}
            assert await ask_echo(dialler, hidden.local.peer, b"here") == b"here"
            await relay.disconnect(hidden.local.peer, "enough")
            with trio.fail_after(10):
                while hidden.local.addresses:
                    await trio.sleep(0.01)
                while not hidden.local.addresses:
                    await trio.sleep(0.01)


async def test_lost_relay_is_detected_after_it_closed_the_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """go-libp2p's relays close the stream after replying, and drop the reservation on disconnect."""
    monkeypatch.setattr(relay_listening, "RETRY_S", 0.05)
    reservations = 0

    async def reserve(_: PeerId, stream: FlowStream) -> None:
        nonlocal reservations
        await receive(stream, HopMessage)
        await send(stream, HopMessage(type=HopMessage.STATUS, status=Status.OK))
        reservations += 1

    async with open_host() as relay:
        relay.serve(HOP_PROTOCOL, reserve)
        address = circuit_address(relay.local.addresses[0], relay.local.peer)
        async with open_host(listens=False, through=[address]) as hidden:
            for times in (1, 2):
                with trio.fail_after(10):
                    while reservations < times or hidden.local.addresses != (address,):
                        await trio.sleep(0.01)
                    while relay.traffic().streams_open:
                        await trio.sleep(0.01)
                await relay.disconnect(hidden.local.peer, "enough")


@pytest.mark.parametrize("relay", ["invalid", "12D3KooW"])
async def test_relay_address_needs_valid_peer_id(relay: str) -> None:
    with pytest.raises(AddressError, match="names no relay"):
        async with open_host(listens=False, through=[f"/ip4/127.0.0.1/tcp/9/p2p/{relay}/p2p-circuit"]):
            pass
    with pytest.raises(AddressError, match="is not an address"):
        async with open_host(listens=False, through=["/tcp/9/p2p/invalid/p2p-circuit"]):
            pass
