"""Reads byte ranges of a text file so that adjacent ranges yield every line exactly once."""

from typing import BinaryIO

from gossamer.training.data.parsing.structured_files import EXAMPLE_CHARACTERS_MAX

LOOKAHEAD_BYTES = 1 << 10


def whole_lines(stream: BinaryIO, start: int, end: int, size: int) -> tuple[int, bytes]:
    """Return the lines that begin in ``start:end`` of the first ``size`` bytes, and the offset of the first."""
    origin = max(0, start - 1)
    stream.seek(origin)
    data = stream.read(min(size, end + LOOKAHEAD_BYTES) - origin)
    last = end - 1 - origin
    first = data.find(b"\n", 0, last) + 1 if start else 0
    if start >= end or (start and not first):
        return start, b""
    while not (stop := data.find(b"\n", last) + 1) and len(data) - last < EXAMPLE_CHARACTERS_MAX:
        if not (more := stream.read(min(3 * (len(data) - last), size - origin - len(data)))):
            break
        data += more
    return origin + first, data[first : stop or None]


def text_between(stream: BinaryIO, start: int, end: int, size: int) -> bytes:
    """Return ``start:end`` with both ends moved forward to the end of a line or, in a long line, of a character."""
    stream.seek(start)
    data = stream.read(min(size, end + LOOKAHEAD_BYTES) - start)
    return data[_cut(data, 0) if start else 0 : _cut(data, end - start)]


def _cut(data: bytes, at: int) -> int:
    if stop := data.find(b"\n", at, at + LOOKAHEAD_BYTES) + 1:
        return stop
    ahead = data[at : at + 3]
    return at + len(ahead) - len(ahead.lstrip(bytes(range(0x80, 0xC0))))
