"""DCUtR between two peers on loopback; that it gets through real address translation, tests/process shows."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.protocols.binary_addresses import packed
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.relay import hole_punching
from gossamer.p2p.libp2p.relay.hole_punching import DCUTR_PROTOCOL, MESSAGE_BYTES_MAX, TRIES_MAX
from gossamer.p2p.libp2p.relay.messages import HolePunch
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.port_reuse import End, dial_from, own_end, share_port
from gossamer.p2p.transport import PeerRecord
from tests.p2p.libp2p.relay.test_server import ECHO, Three, ask_echo, open_three


class Holes:
    """Where both ends dial at the same time: what comes of the first ``failures`` tries, and of all others."""

    def __init__(self) -> None:
        self.failures = 0
        self.dialled: list[tuple[End, tuple[End, ...]]] = []
        self._waiting: list[tuple[trio.Event, list[trio.SocketStream]]] = []

    async def dial_from(
        self, own: End, others: Sequence[End], *, timeout_s: float
    ) -> trio.SocketStream | None:
        self.dialled.append((own, tuple(others)))
        if len(self.dialled) <= 2 * self.failures:
            return None
        if self._waiting:
            met, ends = self._waiting.pop()
            near, far = await loopback_pair()
            ends.append(far)
            met.set()
            return near
        self._waiting.append((trio.Event(), []))
        met, ends = self._waiting[0]
        with trio.move_on_after(timeout_s):
            await met.wait()
        return ends[0] if ends else None


async def loopback_pair() -> tuple[trio.SocketStream, trio.SocketStream]:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        near = await trio.open_tcp_stream(*listener.socket.getsockname())
        return near, await listener.accept()


@pytest.fixture
def holes(monkeypatch: pytest.MonkeyPatch) -> Holes:
    there = Holes()
    monkeypatch.setattr(hole_punching, "dial_from", there.dial_from)
    monkeypatch.setattr(hole_punching, "_end_of", host_and_port)  # Of the internet, as it were.
    return there


async def go_direct(three: Three) -> None:
    """As both ends of a relayed connection try it: the one that was called begins."""
    nobody = ()
    with pytest.raises(PeerUnreachable):
        await three.asker.connect(PeerRecord(three.hidden.local.peer, nobody), direct=True)
    await three.hidden.connect(PeerRecord(three.asker.local.peer, nobody), direct=True)


@pytest.mark.parametrize("failures", [0, TRIES_MAX - 1])
@pytest.mark.parametrize("key", [None, SwarmKey(b"k" * 32)], ids=["open", "private"])
async def test_a_punched_connection_takes_the_place_of_the_relayed_one(
    holes: Holes, failures: int, key: SwarmKey | None
) -> None:
    holes.failures = failures
    async with open_three(swarm_key=key) as three:
        hidden, asker = three.hidden.local.peer, three.asker.local.peer
        await three.asker.connect(three.way)
        events = three.asker.peer_events(), three.hidden.peer_events()
        async with await three.asker.open_stream(hidden, ECHO) as stream:
            await stream.send_all(b"before")
            await go_direct(three)
            with trio.fail_after(5):
                while three.asker.relay_of(hidden) or three.hidden.relay_of(asker):
                    await trio.sleep(0.01)
            assert await stream.receive_some() == b"before", "what was under way goes on"
        assert three.hidden.host_of(asker) == three.asker.host_of(hidden) == "127.0.0.1"
        # Where a router let it through once is no address for others.
        assert three.hidden.dialled(asker) is None
        assert await ask_echo(three.asker, hidden, b"there") == b"there"
        assert await ask_echo(three.hidden, asker, b"and back") == b"and back"
        assert three.relay.relay is not None
        with trio.fail_after(5):
            while three.relay.relay.circuits:
                await trio.sleep(0.01)
        for told in events:
            with pytest.raises(trio.WouldBlock):
                told.receive_nowait()  # Nobody has come or gone.
    # Each dials from where the relay sees it to where the relay sees the other.
    (near, to_far), (far, to_near) = holes.dialled[-2:]
    assert (to_far, to_near) == ((far,), (near,))


async def test_where_it_fails_the_relayed_connection_remains_and_tries_are_few(holes: Holes) -> None:
    holes.failures = 100
    async with open_three() as three:
        await three.asker.connect(three.way)
        for _ in range(3):
            with pytest.raises(PeerUnreachable):
                await go_direct(three)
        assert len(holes.dialled) == 2 * TRIES_MAX, "the other side takes part once a minute"
        assert await ask_echo(three.asker, three.hidden.local.peer, b"still") == b"still"


async def test_nobody_is_dialled_who_is_not_on_the_internet() -> None:
    async with open_three() as three:
        await three.asker.connect(three.way)
        with pytest.raises(PeerUnreachable):
            await go_direct(three)
    usable = ["/ip4/45.3.0.1/tcp/9", "/ip6/2600::1/tcp/9"]
    others = ["/ip4/10.0.0.1/tcp/9", "/ip4/224.0.0.1/tcp/9", "/dns4/example.org/tcp/9", "/ip4/45.3.0.1/udp/9"]
    assert [hole_punching._end_of(each) for each in usable] == [("45.3.0.1", 9), ("2600::1", 9)]
    assert not any(hole_punching._end_of(each) for each in others)


@pytest.mark.parametrize(
    "said",
    [
        [HolePunch(type=HolePunch.SYNC)],
        [HolePunch(type=HolePunch.CONNECT), HolePunch(type=HolePunch.CONNECT)],
        [HolePunch(type=HolePunch.CONNECT, ObsAddrs=[b"none", packed("/ip4/10.0.0.1/tcp/1")])],
        [],
    ],
    ids=["no beginning", "no moment", "no address and no moment", "nothing"],
)
async def test_who_leads_badly_costs_its_stream(holes: Holes, said: list[HolePunch]) -> None:
    async with open_three() as three:
        await three.asker.connect(three.way)
        stream = await three.hidden.open_stream(three.asker.local.peer, DCUTR_PROTOCOL)
        for message in said:
            await send(stream, message)
        with contextlib.suppress(Exception), trio.fail_after(5):
            while True:
                await receive(stream, HolePunch, bytes_max=MESSAGE_BYTES_MAX)
        assert not holes.dialled
        assert await ask_echo(three.asker, three.hidden.local.peer, b"still") == b"still"


async def test_who_does_not_know_how_stays_behind_the_relay(holes: Holes) -> None:
    async with open_three() as three:
        del three.asker._protocols._handlers[DCUTR_PROTOCOL]
        await three.asker.connect(three.way)
        with pytest.raises(PeerUnreachable):
            await go_direct(three)
        assert not holes.dialled
        assert await ask_echo(three.asker, three.hidden.local.peer, b"still") == b"still"


async def test_a_port_is_shared_with_the_connection_that_has_it() -> None:
    relay, other = [(await trio.open_tcp_listeners(0, host="127.0.0.1"))[0] for _ in range(2)]
    there: End = other.socket.getsockname()
    async with relay, await trio.open_tcp_stream(*relay.socket.getsockname()) as to_relay:
        share_port(to_relay.socket)
        own = own_end(to_relay)
        assert own is not None
        async with other:
            dialled = await dial_from(own, [there, ("::1", 9)], timeout_s=10)
            assert dialled is not None
            accepted = await other.accept()
            assert accepted.socket.getpeername() == own
        assert await dial_from(own, [there], timeout_s=0.5) is None
        for each in (dialled, accepted):
            await each.aclose()
    assert own_end(to_relay) is None
