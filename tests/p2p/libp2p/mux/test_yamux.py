"""yamux against slow, silent, misbehaving and disconnected peers, with raw frames in virtual time."""

import contextlib
import tracemalloc

import pytest
import trio
import trio.testing

from gossamer.common.cbor import WireMessage
from gossamer.p2p.flow import DATA_FRAMES_QUEUED, FRAME_PAYLOAD_BYTES, GRANTS_PER_WINDOW
from gossamer.p2p.libp2p.mux.yamux import (
    ACK,
    CONTROL_FRAMES_MAX,
    DATA,
    FIN,
    GO_AWAY,
    HEADER,
    INITIAL_WINDOW_BYTES,
    PING,
    RST,
    SYN,
    WINDOW_UPDATE,
    WRITE_BYTES,
    YamuxSession,
)
from gossamer.p2p.libp2p.security.noise_stream import NoiseStream
from gossamer.p2p.streams.frames import send_message
from gossamer.p2p.streams.multistream import propose
from tests.p2p.libp2p.mux.raw_frames import LIMITS, Wire

Clock = trio.testing.MockClock


class Hello(WireMessage, frozen=True):
    text: str


async def test_a_new_stream_grants_the_rest_of_the_window(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    wire = Wire(nursery)
    extra = LIMITS.receive_window_bytes - INITIAL_WINDOW_BYTES
    ours = await wire.session.open_stream()
    assert await wire.receive() == (WINDOW_UPDATE, SYN, ours.stream_id, extra)
    await wire.send(WINDOW_UPDATE, SYN, 1, 0)
    theirs = await wire.session.accept_stream()
    assert await wire.receive() == (WINDOW_UPDATE, ACK, theirs.stream_id, extra)


async def test_frames_may_be_split_anywhere(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    data = HEADER.pack(0, DATA, SYN, 1, 5) + b"hello" + HEADER.pack(0, DATA, FIN, 1, 6) + b" world"
    for at in range(len(data)):
        await wire.stream.send_all(data[at : at + 1])
    stream = await wire.session.accept_stream()
    received = b""
    while chunk := await stream.receive_some():
        received += chunk
    assert received == b"hello world"


async def test_credit_is_returned_in_sixteenths_of_window(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    wire = Wire(nursery)
    await wire.send(WINDOW_UPDATE, SYN, 1, 0)
    stream = await wire.session.accept_stream()
    assert (await wire.receive())[1] == ACK
    step = LIMITS.receive_window_bytes // GRANTS_PER_WINDOW
    await wire.send(DATA, 0, 1, 2 * step, bytes(2 * step))
    for _ in range(2):
        consumed = 0
        while consumed < step:
            consumed += len(await stream.receive_some(min(1000, step - consumed)))
        with trio.fail_after(1):
            assert await wire.receive() == (WINDOW_UPDATE, 0, 1, step)


@pytest.mark.parametrize("step", [32 << 10, 256 << 10])
async def test_wait_consumed_returns_within_one_credit_step(
    autojump_clock: Clock, nursery: trio.Nursery, step: int
) -> None:
    """With a 512 KiB window, for a reader like ours and for one that grants half a window at a time."""
    stream = await Wire(nursery).session.open_stream()
    stream.add_credit(LIMITS.receive_window_bytes - INITIAL_WINDOW_BYTES)
    await stream.send_all(bytes(LIMITS.receive_window_bytes))
    for _ in range(LIMITS.receive_window_bytes // step - 1):
        with trio.move_on_after(0.1) as timeout:
            await stream.wait_consumed()
        assert timeout.cancelled_caught
        stream.add_credit(step)
    await stream.wait_consumed()


class SlowLink(trio.abc.Stream):
    """Sends to ``far`` at 20 kB/s and receives at full speed."""

    def __init__(self, far: trio.abc.Stream) -> None:
        self.far = far

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        for at in range(0, len(data), 2000):
            await trio.sleep(0.1)
            await self.far.send_all(data[at : at + 2000])

    async def wait_send_all_might_not_block(self) -> None:
        await self.far.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self.far.receive_some(max_bytes)

    async def aclose(self) -> None:
        await self.far.aclose()


async def test_window_updates_keep_slow_connection_alive(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    """Pings queue behind the data, so window updates are the only traffic from the reader."""
    near, far = trio.testing.memory_stream_pair()
    sender = YamuxSession(SlowLink(near), initiator=True, limits=LIMITS, admit=lambda: True)
    reader = YamuxSession(far, initiator=False, limits=LIMITS, admit=lambda: True)
    nursery.start_soon(sender.run)
    nursery.start_soon(reader.run)
    sent = await sender.open_stream()
    nursery.start_soon(sent.send_all, bytes(1 << 20))
    received = await reader.accept_stream()
    left = 1 << 20
    while left:
        left -= len(await received.receive_some())
    assert not sender.reason


async def test_partial_message_keeps_connection_alive(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    """At 4 kB/s a 64 KiB Noise message takes 16 seconds, during which nothing can be decrypted."""

    async def carry(source: trio.abc.ReceiveStream, target: trio.abc.SendStream, bytes_per_s: float) -> None:
        while packet := await source.receive_some(1400):
            await trio.sleep(len(packet) / bytes_per_s)
            await target.send_all(packet)

    near, near_end = trio.testing.memory_stream_pair()
    far, far_end = trio.testing.memory_stream_pair()
    nursery.start_soon(carry, near_end, far_end, 4e3)
    nursery.start_soon(carry, far_end, near_end, 1e6)
    sessions = []
    for carrier in (near, far):
        noise = NoiseStream(carrier, bytes, bytes)
        session = YamuxSession(
            noise, initiator=carrier is near, limits=LIMITS, admit=lambda: True, arrived=noise.arrived
        )
        nursery.start_soon(session.run)
        sessions.append(session)
    sent = await sessions[0].open_stream()
    nursery.start_soon(sent.send_all, bytes(200_000))
    received = await sessions[1].accept_stream()
    left = 200_000
    while left:
        left -= len(await received.receive_some())
    assert [session.reason for session in sessions] == ["", ""]


@pytest.mark.parametrize("announced", [LIMITS.receive_window_bytes + 1, 2**32 - 1])
async def test_an_overrun_ends_the_connection_before_it_is_buffered(
    autojump_clock: Clock, nursery: trio.Nursery, announced: int
) -> None:
    wire = Wire(nursery)
    await wire.send(WINDOW_UPDATE, SYN, 1, 0)
    await wire.send(DATA, 0, 1, announced)
    assert await wire.ended() == "the peer sent past its receive window"


async def test_overrun_in_small_frames_ends_connection(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    await wire.send(WINDOW_UPDATE, SYN, 1, 0)
    stream = await wire.session.accept_stream()
    size = LIMITS.receive_window_bytes // 4
    for _ in range(4):
        await wire.send(DATA, 0, 1, size, bytes(size))
    await trio.testing.wait_all_tasks_blocked()
    assert not wire.session.reason
    await wire.send(DATA, 0, 1, 1, b"x")
    assert await wire.ended() == "the peer sent past its receive window"
    for _ in range(4):  # data within the window is still readable
        assert len(await stream.receive_some()) == size
    with pytest.raises(trio.BrokenResourceError):
        await stream.receive_some()


async def test_data_for_a_stream_closed_here_is_answered_with_a_reset(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    wire = Wire(nursery)
    await wire.send(WINDOW_UPDATE, SYN, 1, 0)
    stream = await wire.session.accept_stream()
    await stream.aclose()
    await wire.send(DATA, 0, 1, 3, b"abc")
    frames = [await wire.receive() for _ in range(4)]
    assert [flags for _, flags, _, _ in frames] == [ACK, FIN, RST, RST]
    assert not wire.session.reason


async def test_streams_beyond_limit_are_reset(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery, admitted=1)
    await wire.send(WINDOW_UPDATE, SYN, 1, 0)
    await wire.send(WINDOW_UPDATE, SYN, 3, 0)
    assert (await wire.receive())[1:3] == (ACK, 1)
    assert (await wire.receive())[1:3] == (RST, 3)
    assert wire.session.streams_open == 1


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "does not speak yamux"),
        (HEADER.pack(1, DATA, 0, 1, 0), "does not speak yamux"),
        (HEADER.pack(0, 4, 0, 1, 0), "does not speak yamux"),
        (HEADER.pack(0, DATA, SYN, 2, 0), "duplicate id"),
        (HEADER.pack(0, DATA, SYN, 1, 0) * 2, "duplicate id"),
        (HEADER.pack(0, GO_AWAY, 0, 0, 0), "closed the connection"),
        (b"", "closed the connection"),
    ],
)
async def test_close_reason_is_reported(
    autojump_clock: Clock, nursery: trio.Nursery, frame: bytes, reason: str
) -> None:
    wire = Wire(nursery)
    await wire.stream.send_all(frame)
    await wire.stream.send_eof()
    assert reason in await wire.ended()
    with pytest.raises(trio.BrokenResourceError):
        await wire.session.open_stream()


async def test_a_silent_peer_is_dropped_in_time(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    started = trio.current_time()
    assert await wire.ended() == "no response for 12 s"
    assert 9 <= trio.current_time() - started <= 12


async def test_a_peer_that_answers_pings_is_kept(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    with trio.move_on_after(100):
        while True:
            header = await wire.stream.receive_some(HEADER.size)
            _, kind, flags, _, value = HEADER.unpack(header)
            assert (kind, flags) == (PING, SYN)
            await wire.send(PING, ACK, 0, value)
    assert not wire.session.reason


async def test_active_peer_is_not_pinged(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    for value in range(60):
        await wire.send(PING, SYN, 0, value)
        assert HEADER.unpack(await wire.stream.receive_some(HEADER.size)) == (0, PING, ACK, 0, value)
        await trio.sleep(1)
    assert not wire.session.reason


async def test_pings_are_answered(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    assert HEADER.unpack(await wire.stream.receive_some(HEADER.size))[1] == PING
    await wire.send(PING, SYN, 0, 77)
    assert HEADER.unpack(await wire.stream.receive_some(HEADER.size)) == (0, PING, ACK, 0, 77)


async def test_blocked_socket_blocks_senders_and_bounds_queue(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    ours, carrier = trio.testing.lockstep_stream_pair()  # a write completes only when it is read
    session = YamuxSession(carrier, initiator=True, limits=LIMITS, admit=lambda: True)
    nursery.start_soon(session.run)

    async def send() -> None:
        stream = await session.open_stream()
        with contextlib.suppress(trio.BrokenResourceError):  # the first ones fit into the queue
            await stream.send_all(bytes(INITIAL_WINDOW_BYTES))

    started = trio.current_time()
    async with trio.open_nursery() as senders:
        for _ in range(4):
            senders.start_soon(send)
        await trio.testing.wait_all_tasks_blocked()
        assert not session.sendable(long=True)
        # The socket holds one write, the queue is full, and the senders hold the rest.
        queued_bytes = len(session._outbox.take(1 << 30)[0])
        assert queued_bytes <= DATA_FRAMES_QUEUED * (HEADER.size + FRAME_PAYLOAD_BYTES)
        assert WRITE_BYTES + queued_bytes < 4 * INITIAL_WINDOW_BYTES
    assert trio.current_time() - started <= LIMITS.stream_timeout_s
    await ours.aclose()


async def test_ping_flood_without_reading_ends_connection(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    ours, carrier = trio.testing.lockstep_stream_pair()
    session = YamuxSession(carrier, initiator=False, limits=LIMITS, admit=lambda: True)
    nursery.start_soon(session.run)
    await ours.send_all(HEADER.pack(0, PING, SYN, 0, 0) * (2 * CONTROL_FRAMES_MAX))
    await session.closed.wait()
    assert "control frames" in session.reason


async def test_graceful_close_flushes_queued_frames(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    stream = await wire.session.open_stream()
    await stream.send_all(b"goodbye")
    await wire.session.aclose("enough")
    assert wire.session.reason == "enough"
    kinds = [await wire.receive() for _ in range(3)]
    assert [kind for kind, *_ in kinds] == [WINDOW_UPDATE, DATA, GO_AWAY]
    with pytest.raises(trio.BrokenResourceError, match="enough"):
        await stream.send_all(b"x")


async def test_proposal_and_first_message_share_one_write(
    autojump_clock: Clock, nursery: trio.Nursery
) -> None:
    ours, carrier = trio.testing.memory_stream_pair()
    writes = []
    session = YamuxSession(carrier, initiator=True, limits=LIMITS, admit=lambda: True)
    nursery.start_soon(session.run)
    await trio.testing.wait_all_tasks_blocked()
    await ours.receive_some()  # a ping

    async def count() -> None:
        writes.append(trio.current_time())

    carrier.send_stream.send_all_hook = count
    for number in range(1, 11):
        stream = await session.open_stream()
        await propose(stream, "/test/echo/1")
        await send_message(stream, Hello(text="hello"))
        await trio.testing.wait_all_tasks_blocked()
        assert len(writes) == number
        stream.mark_broken("enough")
    assert (await ours.receive_some()).count(b"hello") == 10


async def test_streams_share_connection_fairly(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    streams = [await wire.session.open_stream() for _ in range(3)]
    for stream in streams:
        nursery.start_soon(stream.send_all, bytes(INITIAL_WINDOW_BYTES))
    sent = dict.fromkeys((stream.stream_id for stream in streams), 0)
    while not all(sent.values()):
        kind, _, stream_id, _ = await wire.receive()
        if kind == DATA:
            sent[stream_id] += 1
    assert sum(sent.values()) < 3 * DATA_FRAMES_QUEUED


FRAME_S = 0.1


def slowly_linked(nursery: trio.Nursery) -> tuple[YamuxSession, YamuxSession]:
    """Return two running sessions. The first takes ``FRAME_S`` to send a full frame."""
    ours, theirs = trio.testing.memory_stream_pair()
    send_all = ours.send_stream.send_all

    async def send_slowly(data: bytes) -> None:
        await trio.sleep(FRAME_S * len(data) / FRAME_PAYLOAD_BYTES)
        await send_all(data)

    ours.send_stream.send_all = send_slowly
    near = YamuxSession(ours, initiator=True, limits=LIMITS, admit=lambda: True)
    far = YamuxSession(theirs, initiator=False, limits=LIMITS, admit=lambda: True)
    nursery.start_soon(near.run)
    nursery.start_soon(far.run)
    return near, far


async def send_on_new_stream(session: YamuxSession, data: bytes) -> None:
    async with await session.open_stream() as stream:
        await stream.send_all(data)


async def read_to_end(stream: trio.abc.ReceiveStream) -> bytes:
    return b"".join([part async for part in stream])


async def test_a_short_stream_overtakes_a_long_one(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    near, far = slowly_linked(nursery)
    blob = bytes(range(256)) * 8192
    nursery.start_soon(send_on_new_stream, near, blob)
    blob_stream = await far.accept_stream()
    await trio.sleep(5 * FRAME_S)
    began_s = trio.current_time()
    await send_on_new_stream(near, b"heartbeat")
    assert await read_to_end(await far.accept_stream()) == b"heartbeat"
    assert trio.current_time() - began_s < 2.5 * FRAME_S
    assert await read_to_end(blob_stream) == blob, "the end does not overtake the data"


async def test_long_streams_take_turns_on_a_slow_link(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    near, far = slowly_linked(nursery)
    streams, longest_pause_s = 5, 0.0

    async def read(stream: trio.abc.ReceiveStream) -> None:
        nonlocal longest_pause_s
        await trio.sleep(4 * DATA_FRAMES_QUEUED * FRAME_S)  # The first ones fill the queue.
        last_s = trio.current_time()
        async for _ in stream:
            longest_pause_s, last_s = max(longest_pause_s, trio.current_time() - last_s), trio.current_time()

    async with trio.open_nursery() as transfers:
        for _ in range(streams):
            transfers.start_soon(send_on_new_stream, near, bytes(2 << 20))
            transfers.start_soon(read, await far.accept_stream())
    assert 0 < longest_pause_s < (streams + DATA_FRAMES_QUEUED) * FRAME_S


async def test_tiny_payloads_are_coalesced_in_memory(autojump_clock: Clock, nursery: trio.Nursery) -> None:
    wire = Wire(nursery)
    stream = await wire.session.open_stream()
    data = bytes(range(256)) * (LIMITS.receive_window_bytes // 256)
    tracemalloc.start()
    for at in range(0, len(data), 2):
        stream.deliver(data[at : at + 2])
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert held < 1.1 * len(data)
    stream.deliver(large := bytes(FRAME_PAYLOAD_BYTES))
    received = b""
    while len(received) < len(data):
        received += await stream.receive_some()
    assert received == data
    assert await stream.receive_some() is large, "full frames are not copied"
