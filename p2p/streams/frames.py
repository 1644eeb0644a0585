"""Message framing on a stream: a 4-byte big-endian length followed by canonical CBOR.

Most messages are small, so these functions yield to other tasks only when they must wait. The caller sets
deadlines.
"""

import types

import msgspec
import trio

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage, StreamBroken
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.p2p.flow import FlowStream

LENGTH_BYTES = 4


def encode_frame(message: msgspec.Struct) -> bytes:
    data = cbor.encode(message)
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


async def send_message(stream: FlowStream, message: msgspec.Struct) -> None:
    """Send one frame. Raises StreamBroken."""
    await send_frame(stream, encode_frame(message))


async def send_frame(stream: FlowStream, frame: bytes) -> None:
    """Send a frame from ``encode_frame``. Raises StreamBroken."""
    await trio.lowlevel.checkpoint_if_cancelled()
    await send_bytes(stream, frame)


async def send_bytes(stream: trio.abc.Stream, data: bytes | memoryview) -> None:
    """Send raw bytes. On a FlowStream this is a checkpoint only if it waits. Raises StreamBroken."""
    try:
        if not (isinstance(stream, FlowStream) and stream.send_now(data)):
            await stream.send_all(data)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise StreamBroken(f"could not send: {error}") from error


def skip_frame(stream: FlowStream, frame: bytes) -> bool:
    """Consume ``frame`` if it is next in the receive buffer, and return whether it was. Raises StreamBroken."""
    return stream.peek()[: len(frame)] == frame and bool(_receive_now(stream, len(frame)))


async def receive_message[T](
    stream: FlowStream,
    message_type: type[T] | types.UnionType,
    *,
    bytes_max: int,
    depth_max: int = DEFAULT_LIMITS.cbor_depth_max,
) -> T | None:
    """Receive the next message, or return None if the stream ends between frames.

    Raises MalformedMessage if the frame exceeds ``bytes_max`` (checked before reading it) or is not a
    canonical ``message_type``, and StreamBroken if the stream breaks or ends inside a frame.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    header = _receive_now(stream, LENGTH_BYTES) or await _receive_some(stream, LENGTH_BYTES)
    if not header:
        return None
    if len(header) < LENGTH_BYTES:
        header += await receive_exactly(stream, LENGTH_BYTES - len(header))
    size = int.from_bytes(header, "big")
    if size > bytes_max:
        raise MalformedMessage(f"a frame of {size} bytes, the limit is {bytes_max}")
    data = _receive_now(stream, size)
    if len(data) < size:
        data += await receive_exactly(stream, size - len(data))
    return cbor.decode(data, message_type, bytes_max=bytes_max, depth_max=depth_max)  # type: ignore[arg-type]


async def receive_exactly(stream: trio.abc.ReceiveStream, size: int) -> bytes:
    """Receive exactly ``size`` bytes. Raises StreamBroken if the stream ends or breaks first."""
    chunks = []
    missing = size
    while missing:
        buffered = _receive_now(stream, missing) if isinstance(stream, FlowStream) else b""
        chunk = buffered or await _receive_some(stream, missing)
        if not chunk:
            raise StreamBroken(f"the stream ended {missing} bytes early")
        chunks.append(chunk)
        missing -= len(chunk)
    return b"".join(chunks)


def _receive_now(stream: FlowStream, max_bytes: int) -> bytes:
    try:
        return stream.receive_now(max_bytes)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise StreamBroken(f"could not receive: {error}") from error


async def _receive_some(stream: trio.abc.ReceiveStream, max_bytes: int) -> bytes:
    try:
        return bytes(await stream.receive_some(max_bytes))
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise StreamBroken(f"could not receive: {error}") from error


def varint(number: int) -> bytes:
    """Encode an unsigned varint: groups of seven bits, least significant first."""
    data = bytearray()
    while number >= 0x80:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*data, number])
