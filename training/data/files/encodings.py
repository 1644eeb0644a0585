"""Decompresses files, detects their text encoding and recognizes binary files.

A byte-order mark decides the encoding. Without one, a file is read as UTF-8 if it is mostly valid, and
otherwise as Windows-1252 if it looks like a Western European language. Detection streams through the whole
file without holding it in memory.
"""

from __future__ import annotations

import gzip
import io
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple, TextIO, cast

from gossamer.common.user_text import detect_encoding
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.code_pages import sample_word, suspected_code_page
from gossamer.training.data.read_report import ReadProgress, SkipReason, printable_name

BLOCK = 1 << 20
HEAD_BYTES = 4096

UNPACKED_TIMES_MAX = 300
UNPACKED_BYTES_FREE = 64 << 20
"""A file may decompress to this size or ``UNPACKED_TIMES_MAX`` times its own, if that is more. Text never nears it."""

READ_ERRORS = (OSError, EOFError, zlib.error, ValueError)

_GZIP_MAGIC = b"\x1f\x8b\x08"
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_XZ_MAGIC = b"\xfd7zXZ\x00"
_BZIP2_MAGIC = tuple(b"BZh%d1AY&SY" % level for level in range(1, 10))
"""It includes the marker of the first block, because a text could begin with the three letters."""
COMPRESSION_MAGIC = (_GZIP_MAGIC, _ZSTD_MAGIC, _XZ_MAGIC, *_BZIP2_MAGIC)
_DOCUMENT_MAGIC = (b"%PDF-", b"{\\rtf")
"""Magic numbers of document formats that could be mistaken for plain text."""
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\r\f\v\b\x1a\x1b")) + b"\x7f"
_SPACES_AND_NON_ASCII = bytes(range(33)) + bytes(range(127, 256))
_NON_LEAD_BYTES = bytes(range(192))
_NON_ASCII_RUN = re.compile(r"[^\x00-\x7f]{4,}")
"""Western European words have only one or two non-ASCII letters; words in other scripts consist of them."""
_POLISH = re.compile(r"[^\W\d_][¹³¿][^\W\d_]")
"""Polish letters misread as Windows-1252. These match about one in seven of Polish text's non-ASCII letters."""


class DetectedEncoding(NamedTuple):
    encoding: str
    damaged: bool
    suspected: str | None = None
    """A code page that is more likely than Windows-1252."""
    sample: str = ""
    """A word that shows whether Windows-1252 is right."""


def sniff_file(path: Path, size: int) -> DetectedEncoding | SkipReason:
    """Detect the encoding of the first ``size`` bytes, or say why to skip the file. May raise any of
    ``READ_ERRORS``.
    """
    with open_decompressed(path, size) as stream:
        head = stream.read(HEAD_BYTES)
    if head.startswith(_DOCUMENT_MAGIC):
        return SkipReason.NO_TEXT
    encoding = detect_encoding(head)
    counts = _CharacterCounts.of(path, size, encoding)
    if counts.controls > 1 + counts.characters // 1000:
        return SkipReason.TAR_ARCHIVE if is_tar(head) else SkipReason.NO_TEXT
    if not counts.visible:
        return SkipReason.EMPTY
    if encoding != "utf-8":
        harmless = counts.damaged <= 1 + counts.characters // 100
        return DetectedEncoding(encoding, counts.damaged > 0) if harmless else SkipReason.NO_TEXT
    # Text in a legacy code page rarely contains valid multi-byte UTF-8 sequences.
    if counts.damaged <= counts.non_ascii:
        return DetectedEncoding(encoding, counts.damaged > 0)
    counts = _CharacterCounts.of(path, size, "cp1252")
    if not counts.is_western:
        return SkipReason.CODE_PAGE
    with open_decompressed(path, size) as stream:
        block = next((block for block in iter(lambda: stream.read(BLOCK), b"") if not block.isascii()), b"")
    return DetectedEncoding("cp1252", False, suspected_code_page(block), sample_word(block))


def is_tar(head: bytes) -> bool:
    return head.startswith(b"ustar", 257)


def is_windows_1252(data: bytes) -> bool:
    """Judge a part of a file that is not UTF-8, as ``sniff_file`` judges a whole one."""
    counts = _CharacterCounts.of_block(data.decode("cp1252", "surrogateescape"), "cp1252")
    return counts.is_western and suspected_code_page(data) is None


def begins_like_text(path: Path, size: int) -> bool:
    """Return whether a file may be text, judging by its first bytes only."""
    if size <= 0:
        return False
    try:
        with open_decompressed(path, min(size, HEAD_BYTES)) as stream:
            head = stream.read(HEAD_BYTES)
    except READ_ERRORS:
        return False
    text = head.decode(detect_encoding(head), "replace").encode()
    controls = len(text) - len(text.translate(None, _CONTROLS))
    return not head.startswith(_DOCUMENT_MAGIC) and controls <= 1 + len(text) // 1000


def open_text(path: Path, size: int, encoding: str, errors: str = "replace") -> TextIO:
    """Open the first ``size`` bytes of a file as text, with universal newlines."""
    return io.TextIOWrapper(open_decompressed(path, size), encoding=encoding, errors=errors)


class _CharacterCounts(NamedTuple):
    characters: int
    controls: int
    visible: int
    """Characters other than whitespace and control characters."""
    non_ascii: int
    in_runs: int
    """Non-ASCII characters that match ``_NON_ASCII_RUN``. Counted only for Windows-1252."""
    polish: int
    """Matches of ``_POLISH``. Counted only for Windows-1252."""
    damaged: int

    @property
    def is_western(self) -> bool:
        return not self.damaged and max(self.in_runs * 2, self.polish * 20) <= self.non_ascii

    @classmethod
    def of(cls, path: Path, size: int, encoding: str) -> _CharacterCounts:
        total = cls(0, 0, 0, 0, 0, 0, 0)
        # Surrogate escapes distinguish decoding errors from replacement characters already in the text.
        errors = "replace" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
        progress = ReadProgress("checking the data's encoding")
        with open_text(path, size, encoding, errors) as stream:
            while (block := stream.read(BLOCK)) and total.controls * 100 <= total.characters:
                total = cls(*map(sum, zip(total, cls.of_block(block, encoding), strict=True)))
                progress.add(len(block))
        return total

    @classmethod
    def of_block(cls, text: str, encoding: str) -> _CharacterCounts:
        raw = text.encode("utf-8", "surrogatepass")
        lost = text.count("\N{REPLACEMENT CHARACTER}") if encoding.startswith(("utf-16", "utf-32")) else 0
        damaged = lost + raw.count(b"\xed\xb2") + raw.count(b"\xed\xb3")
        non_ascii = len(raw.translate(None, _NON_LEAD_BYTES)) - damaged
        return cls(
            characters=len(text),
            controls=len(raw) - len(raw.translate(None, _CONTROLS)),
            visible=non_ascii + len(raw.translate(None, _SPACES_AND_NON_ASCII)),
            non_ascii=non_ascii,
            in_runs=sum(map(len, _NON_ASCII_RUN.findall(text))) if encoding == "cp1252" else 0,
            polish=len(_POLISH.findall(text)) if encoding == "cp1252" else 0,
            damaged=damaged,
        )


def open_decompressed(path: Path, size: int) -> BinaryIO:
    """Open the first ``size`` bytes of a possibly growing file, or the whole content of a compressed one."""
    file = path.open("rb")
    head = file.peek()
    if not head.startswith(COMPRESSION_MAGIC):
        return _buffered(_Truncated(file, size))
    file.close()
    return _buffered(_Bounded(_decompressor(path, head), max(UNPACKED_BYTES_FREE, UNPACKED_TIMES_MAX * size)))


def _decompressor(path: Path, head: bytes) -> BinaryIO:
    if head.startswith(_GZIP_MAGIC):
        return cast(BinaryIO, gzip.open(path))
    if head.startswith(_XZ_MAGIC):
        return _open_xz(path)
    import pyarrow  # Imported lazily because it is large.

    compression = "zstd" if head.startswith(_ZSTD_MAGIC) else "bz2"
    return cast(BinaryIO, pyarrow.input_stream(str(path), compression=compression))


def _open_xz(path: Path) -> BinaryIO:
    """Python is often built without lzma, so neither that module nor its error type may be needed elsewhere."""
    try:
        import lzma
    except ImportError as error:
        raise DataError(
            f"cannot read {printable_name(path)}",
            why="this Python was built without the module lzma",
            fix="unpack the file: xz -d FILE",
        ) from error

    class XzFile(lzma.LZMAFile):
        def read(self, size: int | None = -1) -> bytes:
            try:
                return super().read(-1 if size is None else size)
            except lzma.LZMAError as error:
                raise ValueError(str(error)) from error

    return cast(BinaryIO, XzFile(path))


def is_compressed(path: Path) -> bool:
    return _raw_head(path).startswith(COMPRESSION_MAGIC)


def content_head(path: Path) -> bytes:
    """Return the first bytes of a regular file after decompression, or none if it is unreadable."""
    head = _raw_head(path)
    if not head.startswith(COMPRESSION_MAGIC):
        return head
    with suppress(*READ_ERRORS), _decompressor(path, head) as stream:
        return stream.read(HEAD_BYTES)
    return b""


def _raw_head(path: Path) -> bytes:
    with suppress(OSError), path.open("rb", buffering=0) as stream:
        return stream.read(HEAD_BYTES)
    return b""


def _buffered(stream: _Truncated) -> BinaryIO:
    return io.BufferedReader(cast(io.RawIOBase, stream), BLOCK)


class _Truncated(io.RawIOBase):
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


class _Bounded(_Truncated):
    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        if not self._left:
            raise ValueError("it decompresses to far more than text would")
        return super().readinto(buffer)
