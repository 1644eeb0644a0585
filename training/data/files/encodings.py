"""Decompresses files, recognizes binary ones, and checks that the others decode."""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, cast

from gossamer.common.user_text import UndecodableText, decode_blocks, decode_sample
from gossamer.training.data.documents import DataError
from gossamer.training.data.growth import Growth
from gossamer.training.data.read_report import ReadProgress, SkipReason, printable_name

BLOCK = 1 << 20
HEAD_BYTES = 4096

READ_ERRORS = (OSError, EOFError, zlib.error, ValueError)

UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_GZIP_MAGIC = b"\x1f\x8b\x08"
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_XZ_MAGIC = b"\xfd7zXZ\x00"
_BZIP2_MAGIC = tuple(b"BZh%d1AY&SY" % level for level in range(1, 10))
"""It includes the marker of the first block, because a text could begin with the three letters."""
COMPRESSION_MAGIC = (_GZIP_MAGIC, _ZSTD_MAGIC, _XZ_MAGIC, *_BZIP2_MAGIC)
_COMPRESSION_SUFFIX = re.compile(r"\.(gz|zstd?|xz|bz2)$", re.IGNORECASE)
_DOCUMENT_MAGIC = (b"%PDF-", b"{\\rtf")
"""Magic numbers of document formats that could be mistaken for plain text."""
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\r\f\v\b\x1a\x1b")) + b"\x7f"
_VISIBLE = re.compile(r"[^\x00-\x20\x7f]")
_NAMED_LIKE_TEXT = re.compile(r"\.(txt|md|[ct]sv|jsonl?|ndjson)(\.\w+)?\Z", re.IGNORECASE)


def why_not_text(path: Path, size: int, errors: str = "strict", expected: str = "utf-8") -> SkipReason | None:
    """Read the first ``size`` bytes in blocks. Raises UndecodableText, or another of ``READ_ERRORS``."""
    with open_decompressed(path, size) as stream:
        if is_tar(head := stream.peek(HEAD_BYTES)[:HEAD_BYTES]) and not _is_text(head):
            return SkipReason.TAR_ARCHIVE
        if head.startswith(_DOCUMENT_MAGIC):
            return SkipReason.NO_TEXT
        try:
            return _judged(decode_blocks(iter(lambda: stream.read(BLOCK), b""), errors, expected), path)
        except UndecodableText:
            if _is_text(head) and not _is_marked_noise(head):
                raise
            return binary_reason(path)


def _judged(blocks: Iterator[str], path: Path) -> SkipReason | None:
    characters, controls, is_blank = 0, 0, True
    progress = ReadProgress("checking the data's encoding")
    for block in blocks:
        characters, controls = characters + len(block), controls + _count_controls(block)
        is_blank = is_blank and not _VISIBLE.search(block)
        progress.add(len(block))
        if controls * 100 > characters:
            break
    if controls > 1 + characters // 1000:
        return binary_reason(path)
    return SkipReason.EMPTY if is_blank else None


def binary_reason(path: Path) -> SkipReason:
    """UTF-32, and UTF-16 without a byte-order mark, look like binary data."""
    return SkipReason.WIDE_TEXT if _NAMED_LIKE_TEXT.search(path.name) else SkipReason.NO_TEXT


def _count_controls(text: str) -> int:
    return len(data := text.encode()) - len(data.translate(None, _CONTROLS))


def _is_text(head: bytes) -> bool:
    return _count_controls(text := decode_sample(head)) <= 1 + len(text.encode()) // 1000


def _is_marked_noise(head: bytes) -> bool:
    """Binary data, such as an MP3 frame, may begin like a byte-order mark, and has few controls as UTF-16."""
    return head.startswith(UTF16_MARKS) and decode_sample(head).count("\ufffd") > 1 + len(head) // 200


def is_tar(head: bytes) -> bool:
    return head.startswith(b"ustar", 257)


def begins_like_text(path: Path, size: int) -> bool:
    """Return whether a file may be text, judging by its first bytes only."""
    if size <= 0:
        return False
    try:
        with open_decompressed(path, min(size, HEAD_BYTES)) as stream:
            head = stream.read(HEAD_BYTES)
    except READ_ERRORS:
        return False
    return not head.startswith(_DOCUMENT_MAGIC) and _is_text(head)


def open_decompressed(path: Path, size: int, block: int = BLOCK) -> io.BufferedReader:
    """Open the first ``size`` bytes of a possibly growing file, or the whole content of a compressed one."""
    file = path.open("rb")
    head = file.peek()
    if not head.startswith(COMPRESSION_MAGIC):
        return io.BufferedReader(_Truncated(file, size), block)
    return io.BufferedReader(_Decompressed(file, head), block)


def _decompressor(file: BinaryIO, head: bytes) -> BinaryIO:
    if head.startswith(_GZIP_MAGIC):
        return cast(BinaryIO, gzip.open(file))
    if head.startswith(_XZ_MAGIC):
        return _open_xz(file)
    import pyarrow  # Imported lazily because it is large.

    compression = "zstd" if head.startswith(_ZSTD_MAGIC) else "bz2"
    return cast(BinaryIO, pyarrow.input_stream(file, compression=compression))


def _open_xz(file: BinaryIO) -> BinaryIO:
    """Python is often built without lzma, so neither that module nor its error type may be needed elsewhere."""
    try:
        import lzma
    except ImportError as error:
        raise DataError(
            f"cannot read {printable_name(file.name)}",
            why="this Python was built without the module lzma",
            fix="unpack the file: xz -d FILE",
        ) from error

    class XzFile(lzma.LZMAFile):
        def read(self, size: int | None = -1) -> bytes:
            try:
                return super().read(-1 if size is None else size)
            except lzma.LZMAError as error:
                raise ValueError(str(error)) from error

    return cast(BinaryIO, XzFile(file))


def uncompressed_name(name: str) -> str:
    return _COMPRESSION_SUFFIX.sub("", name)


def is_compressed(path: Path) -> bool:
    return _raw_head(path).startswith(COMPRESSION_MAGIC)


def content_head(path: Path) -> bytes:
    """Return the first bytes of a regular file after decompression, or none if it is unreadable."""
    head = _raw_head(path)
    if not head.startswith(COMPRESSION_MAGIC):
        return head
    with suppress(*READ_ERRORS), path.open("rb") as file, _decompressor(file, head) as stream:
        return stream.read(HEAD_BYTES)
    return b""


def _raw_head(path: Path) -> bytes:
    with suppress(OSError), path.open("rb", buffering=0) as stream:
        return stream.read(HEAD_BYTES)
    return b""


class _Truncated(io.RawIOBase):
    def __init__(self, stream: BinaryIO, size: int) -> None:
        self._stream = stream
        self._left = size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        block = self._stream.read(min(len(buffer), self._left))
        self._left -= len(block)
        buffer[: len(block)] = block
        return len(block)

    def close(self) -> None:
        self._stream.close()
        super().close()


class _Decompressed(io.RawIOBase):
    """Reading raises Overgrown if the content is far too large for the file."""

    def __init__(self, file: BinaryIO, head: bytes) -> None:
        self._file, self._growth, self._opened = file, Growth(), ExitStack()
        self._opened.enter_context(file)
        self._stream = self._opened.enter_context(_decompressor(file, head))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        block = self._stream.read(min(len(buffer), BLOCK))
        self._growth.add(len(block), position=self._file.tell())
        buffer[: len(block)] = block
        return len(block)

    def close(self) -> None:
        self._opened.close()
        super().close()
