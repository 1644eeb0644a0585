"""Noise framing with a fake cipher: split, batched and tampered messages."""

import pytest
import trio
import trio.testing

from gossamer.p2p.libp2p.security.noise_stream import PLAINTEXT_BYTES_MAX, NoiseStream
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream


def seal(data: bytes) -> bytes:
    return bytes(data)[::-1] + bytes(16)


def unseal(data: bytes) -> bytes:
    if data[-16:] != bytes(16):
        raise ValueError("the tag does not fit")
    return bytes(data[:-16])[::-1]


def pair() -> tuple[NoiseStream, NoiseStream]:
    left, right = trio.testing.memory_stream_pair()
    return NoiseStream(left, seal, unseal), NoiseStream(right, seal, unseal)


@pytest.mark.parametrize("size", [1, PLAINTEXT_BYTES_MAX, PLAINTEXT_BYTES_MAX + 1, 1 << 20])
async def test_bytes_come_through_in_order(size: int) -> None:
    left, right = pair()
    data = bytes(range(256)) * (size // 256 + 1)
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            await left.send_all(data[:size])
            await left.aclose()

        nursery.start_soon(send)
        received = b""
        while chunk := await right.receive_some(1000):
            assert len(chunk) <= 1000
            received += chunk
    assert received == data[:size]


async def test_messages_may_be_split_anywhere() -> None:
    raw, carrier = trio.testing.memory_stream_pair()
    stream = NoiseStream(carrier, seal, unseal)
    wire = b"".join(len(seal(part)).to_bytes(2, "big") + seal(part) for part in (b"one", b"", b"three"))
    received = b""
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            for at in range(len(wire)):
                await raw.send_all(wire[at : at + 1])
                await trio.testing.wait_all_tasks_blocked()

        nursery.start_soon(send)
        while len(received) < 8:
            received += await stream.receive_some()
    assert received == b"onethree"


@pytest.mark.parametrize("wire", [b"\x00\x11" + b"x" * 17, b"\x00\x00", b"\x00"])
async def test_invalid_message_breaks_connection(wire: bytes) -> None:
    raw, carrier = trio.testing.memory_stream_pair()
    await raw.send_all(wire)
    await raw.send_eof()
    with pytest.raises(trio.BrokenResourceError):
        await NoiseStream(carrier, seal, unseal).receive_some()


async def test_low_water_mark_follows_missing_bytes() -> None:
    raw, carrier = trio.testing.memory_stream_pair()
    stream = NoiseStream(carrier, seal, unseal)
    awaited: list[int] = []
    stream.awaiting = awaited.append
    wire = len(seal(b"hello")).to_bytes(2, "big") + seal(b"hello")
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            for part in (wire[:1], wire[1:2], wire[2:10], wire[10:]):
                await trio.testing.wait_all_tasks_blocked()
                await raw.send_all(part)

        nursery.start_soon(send)
        assert await stream.receive_some() == b"hello"
    assert awaited == [2, 1, 21, 13]


async def test_message_in_many_packets_needs_few_reads() -> None:
    """Uses a real socket. Without the low-water mark there would be one read per packet."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    near = await trio.open_tcp_stream("127.0.0.1", listeners[0].socket.getsockname()[1])
    far = await listeners[0].accept()
    metered = MeteredStream(far, Meter())
    stream = NoiseStream(metered, seal, unseal)
    stream.awaiting = metered.await_bytes
    reads = 0
    receive = metered.receive_some

    async def counted(max_bytes: int | None = None) -> bytes:
        nonlocal reads
        reads += 1
        return await receive(max_bytes)

    metered.receive_some = counted  # type: ignore[method-assign]
    data, sent = bytes(PLAINTEXT_BYTES_MAX), trio.Event()
    wire = (PLAINTEXT_BYTES_MAX + 16).to_bytes(2, "big") + seal(data)
    async with near, far, listeners[0], trio.open_nursery() as nursery:

        async def send() -> None:
            for at in range(0, len(wire), 1448):
                await near.send_all(wire[at : at + 1448])
                await trio.sleep(0.0005)
            sent.set()

        nursery.start_soon(send)
        with trio.fail_after(5):
            assert await stream.receive_some() == data
        assert reads <= 4
        await sent.wait()
        # A short message still arrives immediately.
        await near.send_all(len(seal(b"short")).to_bytes(2, "big") + seal(b"short"))
        with trio.fail_after(1):
            assert await stream.receive_some() == b"short"


async def test_partial_message_in_socket_counts_as_arrived() -> None:
    """The reader sleeps until the message is complete, which on a slow link can exceed the silence timeout."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    near = await trio.open_tcp_stream("127.0.0.1", listeners[0].socket.getsockname()[1])
    metered = MeteredStream(await listeners[0].accept(), Meter())
    stream = NoiseStream(metered, seal, unseal)
    stream.awaiting, stream.unread = metered.await_bytes, metered.unread
    wire = (1016).to_bytes(2, "big") + seal(bytes(1000))
    async with near, listeners[0], stream, trio.open_nursery() as nursery:
        nursery.start_soon(stream.receive_some)
        for part in (wire[:100], wire[100:600], wire[600:]):
            before = stream.arrived()
            await near.send_all(part)
            with trio.fail_after(5):
                while stream.arrived() < before + len(part):
                    await trio.sleep(0.001)
    assert stream.arrived() == len(wire)
