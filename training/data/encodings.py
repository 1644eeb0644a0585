"""How text is written in a file: packed, in UTF-8 or UTF-16, in an old code page, or not at all.

Owns the step from bytes to characters. A byte-order mark decides; without one it is UTF-8 where that fits, else
Windows-1252, where the text may be western. Looks at all of a file to tell text from what is none, and never holds all
of it. Knows no folders.

Relies on: ``common.user_text`` for what a file's first bytes tell.
"""

from __future__ import annotations

import gzip
import io
import re
import zlib
from pathlib import Path
from typing import BinaryIO, NamedTuple, TextIO, cast

from gossamer.common.user_text import likeliest_encoding
from gossamer.training.data.read_report import LeftOut

BLOCK = 1 << 20
HEAD_BYTES = 4096

UNPACKED_TIMES_MAX = 300
UNPACKED_BYTES_FREE = 64 << 20
"""A packed file may unpack to this, or to ``UNPACKED_TIMES_MAX`` times its size: far more than text ever does."""

DAMAGE = (OSError, EOFError, zlib.error, ValueError)
"""What reading a damaged file raises; pyarrow's errors are among them."""

_NO_PROSE = (b"%PDF-", b"{\\rtf")
"""How formats begin whose bytes may pass for text."""
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\r\f\v\b\x1a\x1b")) + b"\x7f"
_SPACES_AND_FOREIGN = bytes(range(33)) + bytes(range(127, 256))
_NO_FIRST_BYTES = bytes(range(192))
_FOREIGN_RUN = re.compile(r"[^\x00-\x7f]{4,}")
"""Western words have one or two letters beyond ASCII, others have hardly any within."""
_POLISH = re.compile(r"[^\W\d_][¹³¿][^\W\d_]")
"""What some Polish letters look like in Windows-1252: one in seven of those beyond ASCII."""


class Written(NamedTuple):
    """How a text is written."""

    encoding: str
    damaged: bool
    """Some of its characters are lost."""


def how_written(path: Path, size: int) -> Written | LeftOut:
    """How the first ``size`` bytes of a file are written, or why they are not read.

    Raises one of DAMAGE where they cannot be."""
    with open_unpacked(path, size) as stream:
        head = stream.read(HEAD_BYTES)
    if head.startswith(_NO_PROSE):
        return LeftOut.NO_TEXT
    encoding = likeliest_encoding(head)
    tally = _Tally.of(path, size, encoding)
    if tally.controls > 1 + tally.characters // 1000:
        return LeftOut.NO_TEXT
    if not tally.written:
        return LeftOut.EMPTY
    if encoding != "utf-8":
        harmless = tally.damaged <= 1 + tally.characters // 100
        return Written(encoding, tally.damaged > 0) if harmless else LeftOut.NO_TEXT
    # In text of an old code page hardly any bytes make a character of UTF-8.
    if tally.damaged <= tally.foreign:
        return Written(encoding, tally.damaged > 0)
    tally = _Tally.of(path, size, "cp1252")
    if tally.damaged or tally.in_runs * 2 > tally.foreign or tally.polish * 20 > tally.foreign:
        return LeftOut.CODE_PAGE
    return Written("cp1252", False)


def open_text(path: Path, size: int, encoding: str, errors: str = "replace") -> TextIO:
    """The text of the first ``size`` bytes of a file, with line breaks as they are on Unix."""
    return io.TextIOWrapper(open_unpacked(path, size), encoding=encoding, errors=errors)


class _Tally(NamedTuple):
    """Counts of characters that tell text from what is none."""

    characters: int
    controls: int
    written: int
    """All but white space and controls."""
    foreign: int
    """Beyond ASCII."""
    in_runs: int
    """Of the foreign ones, those in ``_FOREIGN_RUN``; counted in Windows-1252 only."""
    polish: int
    """Matches of ``_POLISH``; the same."""
    damaged: int

    @classmethod
    def of(cls, path: Path, size: int, encoding: str) -> _Tally:
        total = cls(0, 0, 0, 0, 0, 0, 0)
        # Escapes tell damage from replacement characters that the text has of its own.
        errors = "replace" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
        with open_text(path, size, encoding, errors) as stream:
            while (block := stream.read(BLOCK)) and total.controls * 100 <= total.characters:
                total = cls(*map(sum, zip(total, cls._of_block(block, encoding), strict=True)))
        return total

    @classmethod
    def _of_block(cls, text: str, encoding: str) -> _Tally:
        raw = text.encode("utf-8", "surrogatepass")
        lost = text.count("\N{REPLACEMENT CHARACTER}") if encoding.startswith(("utf-16", "utf-32")) else 0
        damaged = lost + raw.count(b"\xed\xb2") + raw.count(b"\xed\xb3")
        foreign = len(raw.translate(None, _NO_FIRST_BYTES)) - damaged
        return cls(
            characters=len(text),
            controls=len(raw) - len(raw.translate(None, _CONTROLS)),
            written=foreign + len(raw.translate(None, _SPACES_AND_FOREIGN)),
            foreign=foreign,
            in_runs=sum(map(len, _FOREIGN_RUN.findall(text))) if encoding == "cp1252" else 0,
            polish=len(_POLISH.findall(text)) if encoding == "cp1252" else 0,
            damaged=damaged,
        )


def open_unpacked(path: Path, size: int) -> BinaryIO:
    """The first ``size`` bytes of a file, which may be growing; where it is packed, all that it unpacks to.

    Reading raises one of DAMAGE where that fails."""
    file = path.open("rb")
    head = file.peek(4)[:4]
    if not head.startswith((b"\x1f\x8b\x08", b"\x28\xb5\x2f\xfd")):
        return _buffered(_First(file, size))
    file.close()
    if head.startswith(b"\x1f"):
        packed: BinaryIO = cast(BinaryIO, gzip.open(path))  # noqa: SIM115 - closed by who reads it
    else:
        # Loaded by those who have such files: it is large.
        import pyarrow

        packed = pyarrow.input_stream(str(path), compression="zstd")
    return _buffered(_Bounded(packed, max(UNPACKED_BYTES_FREE, UNPACKED_TIMES_MAX * size)))


def _buffered(stream: _First) -> BinaryIO:
    return io.BufferedReader(cast(io.RawIOBase, stream), BLOCK)


class _First(io.RawIOBase):
    """The first bytes of a stream."""

    def __init__(self, stream: BinaryIO, size: int) -> None:
        self._stream = stream
        self._left = size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        block = self._stream.read(min(len(buffer), self._left))
        self._left -= len(block)
        buffer[: len(block)] = block
        return len(block)

    def close(self) -> None:
        self._stream.close()
        super().close()


class _Bounded(_First):
    """A stream that ends in an error where it is longer than it may be."""

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        if not self._left:
            raise ValueError("it unpacks to far more than text does")
        return super().readinto(buffer)
