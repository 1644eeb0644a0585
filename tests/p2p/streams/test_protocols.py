"""How a listener handles streams of unsupported protocols, with raw frames in virtual time."""

import pytest
import trio
import trio.testing

from gossamer.p2p.libp2p.mux.yamux import ACK, DATA, FIN, PING, RST, SYN, WINDOW_UPDATE
from gossamer.p2p.streams.protocols import ProtocolRouter
from gossamer.p2p.transport import PeerId
from tests.p2p.libp2p.mux.raw_frames import LIMITS, Wire

PEER = PeerId("them")
REFUSED = b"\x13/multistream/1.0.0\n" + b"\x03/x\n"


class Listener(Wire):
    """A session that serves no protocol."""

    def __init__(self, nursery: trio.Nursery) -> None:
        super().__init__(nursery)
        self.protocols = ProtocolRouter(LIMITS, nursery)
        nursery.start_soon(self._accept)

    async def _accept(self) -> None:
        while True:
            stream = await self.session.accept_stream()
            assert self.protocols.admit(PEER)
            self.protocols.answer(PEER, stream)

    async def refuse(self, ahead: bytes) -> None:
        """Send a proposal followed by ``ahead``, and expect "na" and end of file without a reset."""
        data = REFUSED + ahead
        await self.send(DATA, SYN, 1, len(data), data)
        replies = [(await self.receive())[:2] for _ in range(4)]
        assert replies == [(WINDOW_UPDATE, ACK), (DATA, 0), (DATA, 0), (WINDOW_UPDATE, FIN)]

    def slots_free(self) -> int:
        """Claim and count the peer's remaining stream slots."""
        count = 0
        while self.protocols.admit(PEER):
            count += 1
        return count


@pytest.fixture
def listener(autojump_clock: object, nursery: trio.Nursery) -> Listener:
    return Listener(nursery)


async def test_rejected_stream_closes_without_reset(autojump_clock: object, listener: Listener) -> None:
    await listener.refuse(b"\0\0\0\5hello")
    await listener.send(DATA, 0, 1, 5, b"there")
    await listener.send(WINDOW_UPDATE, FIN, 1, 0)
    await trio.testing.wait_all_tasks_blocked()
    await listener.send(WINDOW_UPDATE, SYN, 3, 0)
    assert (await listener.receive())[1:3] == (ACK, 3), "nothing more about the first stream"
    assert listener.session.streams_open == 1
    assert listener.slots_free() == LIMITS.streams_per_peer_max - 1


async def test_rejected_stream_is_reset_after_one_window(autojump_clock: object, listener: Listener) -> None:
    await listener.refuse(b"\0")
    quarter = LIMITS.receive_window_bytes // 4
    started = trio.current_time()
    for _ in range(6):
        await listener.send(DATA, 0, 1, quarter, bytes(quarter))
        await trio.testing.wait_all_tasks_blocked()
        if not listener.session.streams_open:
            break
    flags = granted = 0
    while not flags & RST:
        _, flags, _, credit = await listener.receive()
        granted += credit
    assert trio.current_time() == started
    assert granted <= len(REFUSED + b"\0") + LIMITS.receive_window_bytes, "a window more, at most"
    assert not listener.session.reason
    assert listener.slots_free() == LIMITS.streams_per_peer_max


async def test_idle_rejected_stream_is_reset_after_timeout(
    autojump_clock: object, listener: Listener
) -> None:
    started = trio.current_time()
    await listener.refuse(b"\0")
    while listener.session.streams_open:
        await listener.send(PING, ACK, 0, 0)
        await trio.sleep(1)
    assert trio.current_time() - started <= LIMITS.stream_timeout_s + 1
    assert (await listener.receive())[1] == RST
    await trio.testing.wait_all_tasks_blocked()
    assert listener.slots_free() == LIMITS.streams_per_peer_max
