"""Relays that cut connections after little: the next one is there before that, and listening through a named relay."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import trio

from gossamer.common.errors import AddressError
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p import relay_listening
from gossamer.p2p.libp2p.circuit_limits import Allowance
from gossamer.p2p.libp2p.mux.negotiation import select_multiplexer
from gossamer.p2p.libp2p.relay.client import circuit_address
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Limit,
    Status,
    StopMessage,
    naming,
    receive,
    send,
)
from gossamer.p2p.transport import PeerId, PeerRecord
from tests.p2p.libp2p.relay.test_server import ECHO, FAST, LIMITS, Three, ask_echo, open_host, open_three

NARROW = replace(LIMITS, relay_circuit_bytes_max=1 << 17, relay_circuit_s_max=120.0)
"""As js-libp2p's relays allow it."""


async def spend(three: Three, size: int) -> None:
    """Have ``size`` bytes carried for the asker, in portions."""
    hidden = three.hidden.local.peer
    while size > 0:
        portion = await three.asker.portion(hidden)
        assert portion is not None
        data = bytes(portion // 2)
        assert await ask_echo(three.asker, hidden, data) == data
        size -= portion


async def test_much_more_is_carried_than_a_relay_allows() -> None:
    async with open_three(limits=NARROW) as three:
        hidden = three.hidden.local.peer
        await three.asker.connect(three.way)
        events = three.asker.peer_events(), three.hidden.peer_events()
        async with await three.asker.open_stream(hidden, ECHO) as stream:
            await stream.send_all(b"before")
            await spend(three, 4 * NARROW.relay_circuit_bytes_max)
            assert await stream.receive_some() == b"before", "what was under way goes on"
        for told in events:
            with pytest.raises(trio.WouldBlock):
                told.receive_nowait()  # Nobody has come or gone.
        assert three.relay.relay is not None
        with trio.fail_after(10):
            while three.relay.relay.circuits > 1:
                await trio.sleep(0.01)


async def test_a_circuit_is_renewed_before_its_time_is_over() -> None:
    limits = replace(NARROW, relay_circuit_s_max=2.0)
    async with open_three(limits=limits) as three:
        await three.asker.connect(three.way)
        events = three.asker.peer_events()
        await trio.sleep(5)
        with pytest.raises(trio.WouldBlock):
            events.receive_nowait()


async def test_a_relay_that_allows_next_to_nothing_is_not_dialled_for_ever() -> None:
    async with open_three(limits=replace(LIMITS, relay_circuit_bytes_max=4000)) as three:
        await three.asker.connect(three.way)
        asked = three.asker.traffic().bytes_sent
        assert await ask_echo(three.asker, three.hidden.local.peer, bytes(1000)) == bytes(1000)
        await trio.sleep(0.5)
        assert three.relay.relay is not None
        assert three.relay.relay.circuits == 1
        assert three.asker.traffic().bytes_sent - asked < 4000


async def test_an_ample_relay_needs_no_portions() -> None:
    async with open_three() as three:
        await three.asker.connect(three.way)
        assert await three.asker.portion(three.hidden.local.peer) is None
        assert await three.asker.portion(three.relay.local.peer) is None


async def test_limits_are_read_as_relays_mean_them() -> None:
    assert Allowance(Limit()).portion is None, "no limit"
    by_js = Allowance(Limit(duration=120_000, data=1 << 17))
    assert by_js._seconds_max == 120
    assert by_js.portion == 3 * (1 << 17) // 8
    assert Allowance(Limit(duration=21_600, data=4 << 30)).portion is None
    assert Allowance(Limit(data=1 << 17))._seconds_max == math.inf


async def test_a_relay_may_name_its_limit_with_the_reservation_alone() -> None:
    async with open_three(limits=NARROW) as three:
        stream = await three.relay.open_stream(three.hidden.local.peer, STOP_PROTOCOL)
        request = StopMessage(type=StopMessage.CONNECT)
        request.peer.id = naming(three.asker.local.peer)
        await send(stream, request)
        assert (await receive(stream, StopMessage)).status == Status.OK
        # The relay itself plays the asker's part, as far as that goes.
        carrier = await three.asker._handshake.dial(stream, three.hidden.local.peer)
        await select_multiplexer(carrier, three.asker.local.peer)
        with trio.fail_after(5):
            while three.asker.local.peer not in three.hidden.peers():
                await trio.sleep(0.01)
        assert await three.hidden.portion(three.asker.local.peer) is not None


# --- listening through a relay ----------------------------------------------------------------------------------


async def test_a_node_that_listens_through_a_relay_is_reached_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_listening, "AGAIN_S", 0.05)
    async with open_host(terms=FAST) as relay, open_host() as asker:
        address = circuit_address(relay.local.addresses[0], relay.local.peer)
        async with open_host(listens=False, through=[address]) as hidden:
            assert hidden.local.addresses == ()
            relay.offer_relay(True)  # It declined at first.
            with trio.fail_after(10):
                while hidden.local.addresses != (address,):
                    await trio.sleep(0.01)
            assert hidden.relays() == {relay.local.peer}
            await asker.connect(PeerRecord(hidden.local.peer, (address,)))
            assert asker.relays() == {relay.local.peer}
            assert await ask_echo(asker, hidden.local.peer, b"here") == b"here"
            await relay.disconnect(hidden.local.peer, "enough")
            with trio.fail_after(10):
                while hidden.local.addresses:
                    await trio.sleep(0.01)
                while not hidden.local.addresses:
                    await trio.sleep(0.01)


async def test_a_lost_relay_is_noticed_though_it_had_ended_the_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """go-libp2p's relays end it with their answer, and forget the reservation with the connection."""
    monkeypatch.setattr(relay_listening, "AGAIN_S", 0.05)
    asked = 0

    async def reserve(_: PeerId, stream: FlowStream) -> None:
        nonlocal asked
        await receive(stream, HopMessage)
        await send(stream, HopMessage(type=HopMessage.STATUS, status=Status.OK))
        asked += 1

    async with open_host() as relay:
        relay.serve(HOP_PROTOCOL, reserve)
        address = circuit_address(relay.local.addresses[0], relay.local.peer)
        async with open_host(listens=False, through=[address]) as hidden:
            for times in (1, 2):
                with trio.fail_after(10):
                    while asked < times or hidden.local.addresses != (address,):
                        await trio.sleep(0.01)
                    while relay.traffic().streams_open:
                        await trio.sleep(0.01)
                await relay.disconnect(hidden.local.peer, "enough")


@pytest.mark.parametrize("relay", ["nobody", "12D3KooW"])
async def test_a_relay_has_to_be_named_by_its_id(relay: str) -> None:
    with pytest.raises(AddressError, match="names no relay"):
        async with open_host(listens=False, through=[f"/ip4/127.0.0.1/tcp/9/p2p/{relay}/p2p-circuit"]):
            pass
    with pytest.raises(AddressError, match="is not an address"):
        async with open_host(listens=False, through=["/tcp/9/p2p/nobody/p2p-circuit"]):
            pass
