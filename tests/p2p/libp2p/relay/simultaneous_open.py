"""A fake TCP simultaneous open, for hole punching on loopback."""

from collections.abc import Sequence

import pytest
import trio

from gossamer.p2p.libp2p.relay import hole_punching
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.port_reuse import Endpoint


class FakeSimultaneousOpen:
    """Fakes simultaneous opens. The first ``failures`` attempts fail, and later ones yield a connected socket pair."""

    def __init__(self) -> None:
        self.failures = 0
        self.dialled: list[tuple[Endpoint, tuple[Endpoint, ...]]] = []
        self._waiting: list[tuple[trio.Event, list[trio.SocketStream]]] = []

    async def dial_from(
        self, own: Endpoint, others: Sequence[Endpoint], *, timeout_s: float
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
def fake_open(monkeypatch: pytest.MonkeyPatch) -> FakeSimultaneousOpen:
    fake = FakeSimultaneousOpen()
    monkeypatch.setattr(hole_punching, "dial_from", fake.dial_from)
    monkeypatch.setattr(hole_punching, "_public_endpoint", host_and_port)  # Treat loopback as public.
    return fake
