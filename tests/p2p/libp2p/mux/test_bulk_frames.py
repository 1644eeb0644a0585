"""Bulk frames over a real socket: when streams switch to them, and how invalid ones are handled.

The clock only moves when a test moves it, so each test controls the apparent link speed.
"""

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


async def transfer(
    outward: FlowStream, inward: FlowStream, data: bytes, read_size: Callable[[], int] = lambda: 1 << 30
) -> bytes:
    arrived, filled = memoryview(bytearray(len(data))), 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outward.send_all, data)
        while filled < len(data):
            inward.expect_bulk()
            filled += await inward.receive_into(arrived[filled : filled + read_size()])
    return bytes(arrived)


async def test_fast_link_uses_long_frames_and_meters_every_byte() -> None:
    async with connected() as link:
        assert await transfer(*await link.fast_stream(), CHUNK * 5) == CHUNK * 5
        assert link.sending.bulk_frames == 2
        assert (
            link.sending.meter.bytes_sent == link.lazy_read.meter.bytes_received == link.lazy_read.arrived()
        )


async def test_slow_link_keeps_small_frames(mock_clock: trio.testing.MockClock) -> None:
    async with connected() as link:
        outward, inward = await link.stream()
        for _ in range(40):
            mock_clock.jump(8 * FRAME_PAYLOAD_BYTES / 100e6)
            assert await transfer(outward, inward, CHUNK[:FRAME_PAYLOAD_BYTES]) == CHUNK[:FRAME_PAYLOAD_BYTES]
        assert link.sending.bulk_frames == 0
        assert inward.window_bytes == Limits().receive_window_bytes


async def test_long_frames_are_sent_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.p2p.libp2p.mux.yamux.LONG", 0)
    async with connected() as link:
        assert await transfer(*await link.fast_stream(), CHUNK * 5) == CHUNK * 5
        assert link.sending.bulk_frames == 5


async def test_later_streams_on_fast_link_start_with_bulk_frames() -> None:
    async with connected() as link:
        await link.fast_stream()
        before = link.sending.bulk_frames
        outward, inward = await link.stream()
        inward.expect_bulk()
        await inward.send_all(b"request")
        await outward.receive_some()
        assert outward.send_now(CHUNK)
        assert await receive_exactly(inward, len(CHUNK)) == CHUNK
        assert link.sending.bulk_frames == before + 1


async def test_link_that_slows_down_returns_to_small_frames(
    mock_clock: trio.testing.MockClock,
) -> None:
    async with connected() as link:
        outward, inward = await link.fast_stream()
        frame = link.sending.seal_bulk(memoryview(CHUNK))
        await link.sending.send_all(HEADER.pack(0, DATA, BULK, outward.stream_id, len(CHUNK)))
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(2 * FRAME_S_MAX)
        await link.sending.send_bulk(frame)
        assert await receive_exactly(inward, len(CHUNK)) == CHUNK
        _, later = await link.stream()
        later.expect_bulk()
        assert later.window_bytes == Limits().receive_window_bytes


@pytest.mark.parametrize("without", ["sender", "reader"])
async def test_bulk_frames_need_support_on_both_sides(without: str) -> None:
    async with connected(**{without: False}) as link:
        outward, inward = await link.fast_stream()
        assert await transfer(outward, inward, CHUNK * 3) == CHUNK * 3
        await outward.wait_consumed()
        assert link.sending.bulk_frames == 0


@pytest.mark.parametrize("seed", range(5))
async def test_data_is_intact_for_any_write_and_read_sizes(seed: int) -> None:
    rng = random.Random(seed)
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
        for size in rng.sample(sizes * 2, 2 * len(sizes)):
            data = rng.randbytes(size)
            assert await transfer(outward, inward, data, lambda: rng.choice(sizes)) == data
            await outward.wait_consumed()

    async with connected() as link, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(exercise, *await link.fast_stream())
    assert link.sending.bulk_frames >= 30


async def test_frames_for_closed_stream_are_discarded() -> None:
    async with connected() as link:
        (outward, inward), other = await link.fast_stream(), await link.fast_stream()
        assert outward.send_now(CHUNK)
        inward.close()
        assert await transfer(*other, CHUNK) == CHUNK
        assert link.sending.bulk_frames == 2


async def test_bulk_data_sent_before_close_is_readable() -> None:
    async with connected() as link:
        outward, inward = await link.fast_stream()
        await outward.send_all(CHUNK + b"end")
        outward.close()
        assert await receive_exactly(inward, len(CHUNK) + 3) == CHUNK + b"end"
        assert await inward.receive_into(memoryview(bytearray(1))) == 0


@pytest.mark.parametrize("read_size", [1, BULK_FRAME_BYTES])
async def test_corrupted_frame_and_later_data_are_not_readable(read_size: int) -> None:
    async with connected() as link:
        outward, inward = await link.fast_stream()
        link.sending.corrupts = True
        await outward.send_all(CHUNK + b"after it")
        with pytest.raises(trio.BrokenResourceError, match="does not decrypt"):
            await inward.receive_into(memoryview(bytearray(read_size)))
        with pytest.raises(trio.ClosedResourceError):
            await inward.receive_some()
        assert link.reader.broken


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
async def test_unrequested_or_invalid_bulk_frame_ends_connection(
    asked: str, size: int, behind: bytes
) -> None:
    async with connected() as link:
        if asked == "on another stream":
            await link.fast_stream()
        outward, inward = await (link.fast_stream() if asked == "here" else link.stream())
        await outward.send_all(b"all else has left")
        await inward.receive_some()
        await link.sending.send_all(HEADER.pack(0, DATA, BULK, outward.stream_id, size) + behind)
        await link.reader.closed.wait()
        assert "bulk frame" in link.reader.reason


async def test_receive_window_applies_to_bulk_frames() -> None:
    async with connected() as link:
        outward, _ = await link.fast_stream()
        outward.add_credit(1 << 30)
        with pytest.raises(trio.BrokenResourceError):
            await outward.send_all(bytes(3 * BULK_CREDIT_BYTES))
        assert "bulk frame" in link.reader.reason


async def test_eof_inside_bulk_frame_breaks_stream() -> None:
    async with connected() as link:
        outward, inward = await link.fast_stream()
        await link.sending.send_all(HEADER.pack(0, DATA, BULK, outward.stream_id, len(CHUNK)))
        await link.sending.send_bulk(link.sending.seal_bulk(memoryview(CHUNK))[:-1])
        await link.sending.aclose()
        with pytest.raises(trio.BrokenResourceError, match="connection broke"):
            await inward.receive_some()


async def test_replayed_or_reflected_frame_fails_to_decrypt() -> None:
    frame, buffer = BulkCipher(KEYS[0]).seal(memoryview(b"weights")), memoryview(bytearray(7))
    same = BulkCipher(KEYS[0])
    same.received(frame).decrypt_into(buffer)
    assert buffer == b"weights"
    for cipher in (same, BulkCipher(KEYS[1])):
        with pytest.raises(InvalidTag):
            cipher.received(frame).decrypt_into(buffer)
