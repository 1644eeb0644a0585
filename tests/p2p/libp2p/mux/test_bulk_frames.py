"""Bulk frames over a real socket: when streams change to them, and what becomes of those that are wrong.

The clock stands still unless a test moves it, so that a line is as quick as the test says.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
import trio
import trio.testing
from cryptography.exceptions import InvalidTag

from gossamer.common.limits import Limits
from gossamer.p2p.flow import FRAME_PAYLOAD_BYTES, FlowStream
from gossamer.p2p.libp2p.mux.bulk_stream import BULK_CREDIT_BYTES, BULK_FRAME_BYTES, LONG_FRAME_BYTES
from gossamer.p2p.libp2p.mux.yamux import BULK, DATA, HEADER
from gossamer.p2p.libp2p.security.bulk_cipher import BulkCipher
from gossamer.p2p.libp2p.tcp.throughput import FRAME_S_MAX
from gossamer.p2p.streams.frames import receive_exactly
from tests.p2p.libp2p.mux.bulk_sessions import CHUNK, KEYS, connected

pytestmark = pytest.mark.usefixtures("mock_clock")


async def carried(
    outward: FlowStream, inward: FlowStream, data: bytes, room: Callable[[], int] = lambda: 1 << 30
) -> bytes:
    arrived, filled = memoryview(bytearray(len(data))), 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outward.send_all, data)
        while filled < len(data):
            inward.expect_much()
            filled += await inward.receive_into(arrived[filled : filled + room()])
    return bytes(arrived)


async def test_a_quick_line_carries_four_chunks_in_a_frame_and_counts_every_byte() -> None:
    async with connected() as line:
        assert await carried(*await line.quick_stream(), CHUNK * 5) == CHUNK * 5
        assert line.sending.bulk_frames == 2
        assert line.sending.meter.bytes_sent == line.reading.meter.bytes_received == line.reading.arrived()


async def test_a_slow_line_keeps_its_small_frames(mock_clock: trio.testing.MockClock) -> None:
    async with connected() as line:
        outward, inward = await line.stream()
        for _ in range(40):
            mock_clock.jump(8 * FRAME_PAYLOAD_BYTES / 100e6)
            assert await carried(outward, inward, CHUNK[:FRAME_PAYLOAD_BYTES]) == CHUNK[:FRAME_PAYLOAD_BYTES]
        assert line.sending.bulk_frames == 0
        assert inward.window_bytes == Limits().receive_window_bytes


async def test_a_reader_that_knows_no_long_frames_gets_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.p2p.libp2p.mux.yamux.LONG", 0)
    async with connected() as line:
        assert await carried(*await line.quick_stream(), CHUNK * 5) == CHUNK * 5
        assert line.sending.bulk_frames == 5


async def test_later_streams_of_a_quick_line_begin_with_bulk_frames() -> None:
    async with connected() as line:
        await line.quick_stream()
        before = line.sending.bulk_frames
        outward, inward = await line.stream()
        inward.expect_much()
        await inward.send_all(b"request")
        await outward.receive_some()
        assert outward.send_now(CHUNK)
        assert await receive_exactly(inward, len(CHUNK)) == CHUNK
        assert line.sending.bulk_frames == before + 1


async def test_a_line_that_has_become_slow_gets_small_frames_again(
    mock_clock: trio.testing.MockClock,
) -> None:
    async with connected() as line:
        outward, inward = await line.quick_stream()
        frame = line.sending.seal_bulk(memoryview(CHUNK))
        await line.sending.send_all(HEADER.pack(0, DATA, BULK, outward.stream_id, len(CHUNK)))
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(2 * FRAME_S_MAX)
        await line.sending.send_bulk(frame)
        assert await receive_exactly(inward, len(CHUNK)) == CHUNK
        _, later = await line.stream()
        later.expect_much()
        assert later.window_bytes == Limits().receive_window_bytes


@pytest.mark.parametrize("without", ["sender", "reader"])
async def test_it_takes_both_sides(without: str) -> None:
    async with connected(**{without: False}) as line:
        outward, inward = await line.quick_stream()
        assert await carried(outward, inward, CHUNK * 3) == CHUNK * 3
        await outward.wait_taken()
        assert line.sending.bulk_frames == 0


@pytest.mark.parametrize("seed", range(5))
async def test_streams_keep_their_bytes_however_they_are_written_and_read(seed: int) -> None:
    dice = random.Random(seed)
    sizes = (
        1,
        999,
        FRAME_PAYLOAD_BYTES,
        FRAME_PAYLOAD_BYTES + 1,
        len(CHUNK) - 1,
        len(CHUNK),
        5 * len(CHUNK) + 1,
    )

    async def exercise(outward: FlowStream, inward: FlowStream) -> None:
        for size in dice.sample(sizes * 2, 2 * len(sizes)):
            data = dice.randbytes(size)
            assert await carried(outward, inward, data, lambda: dice.choice(sizes)) == data
            await outward.wait_taken()

    async with connected() as line, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(exercise, *await line.quick_stream())
    assert line.sending.bulk_frames >= 30


async def test_frames_for_a_closed_stream_are_passed_over() -> None:
    async with connected() as line:
        (outward, inward), other = await line.quick_stream(), await line.quick_stream()
        assert outward.send_now(CHUNK)
        inward.close()
        assert await carried(*other, CHUNK) == CHUNK
        assert line.sending.bulk_frames == 2


async def test_what_was_sent_before_the_end_can_be_read_in_any_way() -> None:
    async with connected() as line:
        outward, inward = await line.quick_stream()
        await outward.send_all(CHUNK + b"end")
        outward.close()
        assert await receive_exactly(inward, len(CHUNK) + 3) == CHUNK + b"end"
        assert await inward.receive_into(memoryview(bytearray(1))) == 0


@pytest.mark.parametrize("room", [1, BULK_FRAME_BYTES])
async def test_nothing_is_read_of_a_changed_frame_or_after_it(room: int) -> None:
    async with connected() as line:
        outward, inward = await line.quick_stream()
        line.sending.spoils = True
        await outward.send_all(CHUNK + b"after it")
        with pytest.raises(trio.BrokenResourceError, match="does not decrypt"):
            await inward.receive_into(memoryview(bytearray(room)))
        with pytest.raises(trio.ClosedResourceError):
            await inward.receive_some()
        assert line.reader.broken


@pytest.mark.parametrize(
    ("asked", "size", "behind"),
    [
        ("never", BULK_FRAME_BYTES, b""),
        ("on another stream", BULK_FRAME_BYTES, b""),
        ("here", LONG_FRAME_BYTES + 1, b""),
        ("here", FRAME_PAYLOAD_BYTES, b""),
        ("here", BULK_FRAME_BYTES, b"more in the same message"),
    ],
)
async def test_a_frame_that_was_not_asked_for_ends_the_connection(
    asked: str, size: int, behind: bytes
) -> None:
    async with connected() as line:
        if asked == "on another stream":
            await line.quick_stream()
        outward, inward = await (line.quick_stream() if asked == "here" else line.stream())
        await outward.send_all(b"all else has left")
        await inward.receive_some()
        await line.sending.send_all(HEADER.pack(0, DATA, BULK, outward.stream_id, size) + behind)
        await line.reader.closed.wait()
        assert "bulk frame" in line.reader.reason


async def test_the_window_holds_for_bulk_frames() -> None:
    async with connected() as line:
        outward, _ = await line.quick_stream()
        outward.add_credit(1 << 30)
        with pytest.raises(trio.BrokenResourceError):
            await outward.send_all(bytes(3 * BULK_CREDIT_BYTES))
        assert "bulk frame" in line.reader.reason


async def test_a_connection_may_end_inside_a_frame() -> None:
    async with connected() as line:
        outward, inward = await line.quick_stream()
        await line.sending.send_all(HEADER.pack(0, DATA, BULK, outward.stream_id, len(CHUNK)))
        await line.sending.send_bulk(line.sending.seal_bulk(memoryview(CHUNK))[:-1])
        await line.sending.aclose()
        with pytest.raises(trio.BrokenResourceError, match="connection broke"):
            await inward.receive_some()


async def test_a_frame_opens_once_and_in_one_direction() -> None:
    frame, room = BulkCipher(KEYS[0]).seal(memoryview(b"weights")), memoryview(bytearray(7))
    same = BulkCipher(KEYS[0])
    same.received(frame).open_into(room)
    assert room == b"weights"
    for cipher in (same, BulkCipher(KEYS[1])):
        with pytest.raises(InvalidTag):
            cipher.received(frame).open_into(room)
