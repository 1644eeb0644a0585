"""Message framing, including truncated and malformed frames."""

import msgspec
import pytest
import trio
import trio.testing

from gossamer.common.errors import MalformedMessage, StreamBroken
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import (
    encode_frame,
    receive_exactly,
    receive_message,
    send_message,
    skip_frame,
)

WINDOW_BYTES = 256


class Text(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    text: str


class Wire:
    """A FrameSink that delivers to the stream at the other end in chunks of ``chunk_bytes``."""

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self.far: FlowStream | None = None

    @property
    def _far(self) -> FlowStream:
        assert self.far is not None
        return self.far

    def sendable(self, *, long: bool) -> bool:
        return True

    async def wait_sendable(self, *, long: bool) -> None:
        pass

    def send_data(self, stream: FlowStream, payload: memoryview) -> None:
        assert self._far.accept_bytes(len(payload))
        for at in range(0, len(payload), self._chunk_bytes):
            self._far.deliver(bytes(payload[at : at + self._chunk_bytes]))

    def send_credit(self, stream: FlowStream, count: int) -> None:
        self._far.add_credit(count)

    def send_eof(self, stream: FlowStream) -> None:
        self._far.deliver_eof()

    def send_reset(self, stream: FlowStream) -> None:
        self._far.mark_broken("reset")

    def forget(self, stream: FlowStream) -> None:
        pass


def stream_pair(chunk_bytes: int = 1 << 20) -> tuple[FlowStream, FlowStream]:
    wires = Wire(chunk_bytes), Wire(chunk_bytes)
    left, right = (
        FlowStream(wire, 1, credit=WINDOW_BYTES, window_bytes=WINDOW_BYTES, timeout_s=5.0) for wire in wires
    )
    wires[0].far, wires[1].far = right, left
    return left, right


async def framed(*messages: Text) -> bytes:
    left, right = stream_pair()
    for message in messages:
        await send_message(left, message)
    await left.send_eof()
    return b"".join([chunk async for chunk in right])


async def received(data: bytes, *, bytes_max: int = 100) -> Text | None:
    left, right = stream_pair()
    await left.send_all(data)
    await left.send_eof()
    return await receive_message(right, Text, bytes_max=bytes_max)


@pytest.mark.parametrize("chunk_bytes", [1, 3, 1 << 20])
async def test_messages_arrive_in_order_followed_by_eof(chunk_bytes: int) -> None:
    left, right = stream_pair(chunk_bytes)
    messages = [Text(text="x" * size) for size in (0, 1, 50, 1000)]  # the last one is larger than the window
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            for message in messages:
                await send_message(left, message)
            await left.send_eof()

        nursery.start_soon(send)
        assert [await receive_message(right, Text, bytes_max=2000) for _ in messages] == messages
        assert await receive_message(right, Text, bytes_max=2000) is None


async def test_non_blocking_send_and_receive_check_cancellation() -> None:
    left, right = stream_pair()
    with trio.CancelScope() as scope:
        scope.cancel()
        await send_message(left, Text(text="never"))
    assert scope.cancelled_caught
    await send_message(left, Text(text="sent"))
    with trio.CancelScope() as scope:
        scope.cancel()
        await receive_message(right, Text, bytes_max=100)
    assert scope.cancelled_caught
    assert await receive_message(right, Text, bytes_max=100) == Text(text="sent")


async def test_concurrent_send_raises_busy() -> None:
    left, right = stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(left.send_all, bytes(2 * WINDOW_BYTES))
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(trio.BusyResourceError):
            await send_message(left, Text(text="in between"))
        assert await receive_exactly(right, 2 * WINDOW_BYTES) == bytes(2 * WINDOW_BYTES)


async def test_eof_inside_frame_raises_stream_broken() -> None:
    data = await framed(Text(text="hello"))
    assert await received(b"") is None
    for cut in range(1, len(data)):
        with pytest.raises(StreamBroken):
            await received(data[:cut])
    assert await received(data) == Text(text="hello")


@pytest.mark.parametrize("declared", [101, 2**31, 2**32 - 1])
async def test_a_frame_above_the_limit_is_refused_before_it_is_read(declared: int) -> None:
    with pytest.raises(MalformedMessage, match="the limit is 100"):
        await received(declared.to_bytes(4, "big"))


@pytest.mark.parametrize("body", [b"", b"\xff", b"hello", b"\xa1\x64text\x61x"])
async def test_invalid_frame_body_is_malformed(body: bytes) -> None:
    with pytest.raises(MalformedMessage):
        await received(len(body).to_bytes(4, "big") + body)


async def test_trio_errors_become_stream_broken() -> None:
    left, right = stream_pair()
    right.close()
    with pytest.raises(StreamBroken):
        await send_message(left, Text(text="x"))
    with pytest.raises(StreamBroken):
        await receive_exactly(right, 1)
    with pytest.raises(StreamBroken):
        await receive_message(right, Text, bytes_max=100)
    assert await receive_exactly(stream_pair()[1], 0) == b""


@pytest.mark.parametrize("missing", [0, 1, 5, len(encode_frame(Text(text="one"))) - 1])
async def test_only_complete_frame_is_skipped(missing: int) -> None:
    (left, right), frame = stream_pair(), encode_frame(Text(text="one"))
    await left.send_all(frame[: len(frame) - missing])
    assert skip_frame(right, frame) == (not missing)
    assert right.unread == bool(missing)


async def test_only_next_frame_is_skipped() -> None:
    left, right = stream_pair()
    one, two = encode_frame(Text(text="one")), encode_frame(Text(text="two"))
    await left.send_all(one + two + one)
    assert not skip_frame(right, two)
    assert skip_frame(right, one)
    assert await receive_message(right, Text, bytes_max=100) == Text(text="two")
