"""Length-prefixed protobuf messages. Sizes are checked before anything is read, and the caller sets deadlines."""

import trio
from google.protobuf.message import DecodeError, Message

from gossamer.common.errors import MalformedMessage, StreamBroken
from gossamer.p2p.streams.frames import receive_exactly, varint


async def send(stream: trio.abc.SendStream, message: Message) -> None:
    """Send one message. Raises StreamBroken."""
    data = message.SerializeToString()
    try:
        await stream.send_all(varint(len(data)) + data)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise StreamBroken(f"could not send: {error}") from error


async def receive[M: Message](stream: trio.abc.ReceiveStream, kind: type[M], *, bytes_max: int) -> M:
    """Receive one message without reading past its end. Raises MalformedMessage or StreamBroken."""
    size = 0
    for index in range(len(varint(bytes_max))):
        byte = (await receive_exactly(stream, 1))[0]
        size |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            break
    else:
        raise MalformedMessage(f"a message that is too long, the limit is {bytes_max} bytes")
    if size > bytes_max:
        raise MalformedMessage(f"a message of {size} bytes, the limit is {bytes_max}")
    message: M = kind()
    try:
        message.ParseFromString(await receive_exactly(stream, size))
    except DecodeError as error:
        raise MalformedMessage("a message that is not protobuf") from error
    return message
