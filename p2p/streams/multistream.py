"""Protocol negotiation with multistream-select 1.0.0 (https://github.com/multiformats/multistream-select).

py-libp2p's implementation is not used because it trusts any length that a peer announces. The caller sets the
deadline.
"""

import contextlib
from collections.abc import Container, Generator

import trio

from gossamer.common.errors import MalformedMessage, ProtocolUnsupported, StreamBroken
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_exactly, send_bytes, varint
from gossamer.p2p.transport import ProtocolName

VERSION = "/multistream/1.0.0"
NOT_AVAILABLE = "na"
LINE_BYTES_MAX = 256
PROPOSALS_MAX = 16  # Per stream.


async def select(stream: trio.abc.Stream, protocol: str) -> None:
    """Propose ``protocol`` as the dialler and wait one round trip for the listener to accept it.

    Raises ProtocolUnsupported, MalformedMessage or StreamBroken.
    """
    await send_bytes(stream, _line(VERSION) + _line(protocol))
    await _receive(stream, _parse_acceptance(protocol))


async def propose(stream: FlowStream, protocol: str) -> None:
    """Propose ``protocol`` on a new stream without waiting. The stream parses the reply later. Raises StreamBroken."""
    lines = _line(VERSION) + _line(protocol)
    stream.propose(parse_answer=_ReplyParser(protocol).feed)
    with stream.reset_on_error("no protocol was proposed"):
        await send_bytes(stream, lines)  # Does not yield, so the caller's first message shares the write.


async def answer(stream: trio.abc.Stream, offered: Container[str]) -> ProtocolName:
    """As the listener, accept the first proposed protocol that is in ``offered``.

    Yields to other tasks only when it must wait. Raises ProtocolUnsupported if no proposal matches,
    MalformedMessage or StreamBroken.
    """
    await _reply(stream, VERSION)
    if await _receive(stream, _parse_line()) != VERSION:
        raise MalformedMessage("the other side does not speak multistream 1.0.0")
    refused = ""
    for _ in range(PROPOSALS_MAX):
        try:
            proposal = await _receive(stream, _parse_line())
        except (MalformedMessage, StreamBroken) as error:
            if not refused:
                raise
            # Not another proposal: the dialler sent application data optimistically, or closed the stream.
            raise ProtocolUnsupported(f"{refused} is not supported") from error
        if proposal in offered:
            await _reply(stream, proposal)
            return ProtocolName(proposal)
        await _reply(stream, NOT_AVAILABLE)
        refused = proposal
    raise ProtocolUnsupported(f"none of {PROPOSALS_MAX} proposals is supported")


class _ReplyParser:
    def __init__(self, protocol: str) -> None:
        self._parser = _parse_acceptance(protocol)
        self._needed = next(self._parser)
        self._buffer = b""

    def feed(self, data: bytes) -> bytes | None:
        self._buffer += data
        while len(self._buffer) >= self._needed:
            part, self._buffer = self._buffer[: self._needed], self._buffer[self._needed :]
            try:
                self._needed = self._parser.send(part)
            except StopIteration:
                return self._buffer
        return None


# --- I/O-free parsers: each yields the number of bytes it needs next ----------------------------------------


def _parse_acceptance(protocol: str) -> Generator[int, bytes]:
    if (yield from _parse_line()) != VERSION:
        raise MalformedMessage("the other side does not speak multistream 1.0.0")
    if (yield from _parse_line()) != protocol:
        raise ProtocolUnsupported(f"the other side does not speak {protocol}")


def _parse_line() -> Generator[int, bytes, str]:
    size = (yield 1)[0]
    if size & 0x80:
        size = size & 0x7F | (yield 1)[0] << 7
    if not 1 <= size <= LINE_BYTES_MAX:
        raise MalformedMessage(f"a negotiation line of {size} bytes")
    data = yield size
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        raise MalformedMessage("a negotiation line that is not text") from error
    if not text.endswith("\n"):
        raise MalformedMessage("a negotiation line without its newline")
    return text[:-1]


def _line(text: str) -> bytes:
    data = text.encode() + b"\n"
    assert len(data) <= LINE_BYTES_MAX, "protocol names are short"
    return varint(len(data)) + data


async def _receive[T](stream: trio.abc.Stream, parser: Generator[int, bytes, T]) -> T:
    needed = next(parser)
    while True:
        data = await receive_exactly(stream, needed)
        try:
            needed = parser.send(data)
        except StopIteration as done:
            result: T = done.value
            return result


async def _reply(stream: trio.abc.Stream, line: str) -> None:
    # A dialler that expects no reply may already have closed the stream, but its data must still be read.
    with contextlib.suppress(StreamBroken):
        await send_bytes(stream, _line(line))
