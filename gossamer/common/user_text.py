"""Decodes users' text and TOML. Text is UTF-8, unless a byte-order mark says that it is UTF-16.

Nothing is guessed, because a wrong code page garbles a language without any error.
"""

import io
import re
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TextIO

import webencodings

from gossamer.common.system import shell

_TO_ASCII = (
    dict.fromkeys(map(ord, "“”„‟″«»＂"), '"')
    | dict.fromkeys(map(ord, "‘’‚‛′´＇"), "'")
    | dict.fromkeys(map(ord, "‐‑‒–—−"), "-")
    | dict.fromkeys(map(ord, "\u00a0\u2002\u2003\u2007\u2009\u202f\u3000"), " ")
    | dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff"), "")
    | {ord("＝"): "=", ord("＃"): "#", ord("…"): "..."}
)


class UnreadableText(ValueError):
    """The input is not valid text or not valid TOML. The caller adds the file's name."""

    def fix(self, path: Path) -> str:
        return 'correct that place; a valid line looks like this: name = "mine"'


class UndecodableText(UnreadableText):
    """``example`` is the encoding that the advice starts from."""

    def __init__(self, what: str, example: str = "WINDOWS-1252") -> None:
        super().__init__(what)
        self._example = example

    def fix(self, path: Path) -> str:
        old, new = shell.quote(str(path)), shell.quote(f"{path}.utf8")
        return (
            f"save it as UTF-8, or convert it, with its real encoding after -f:"
            f" iconv -f {self._example} -t UTF-8 {old} > {new} && mv {new} {old}"
        )


def decode_blocks(blocks: Iterable[bytes], errors: str = "strict", expected: str = "utf-8") -> Iterator[str]:
    """Decode the consecutive parts of a file. Raises UndecodableText."""
    line = 1
    try:
        for text in webencodings.iter_decode(blocks, expected, errors)[0]:
            line += text.count("\n")
            yield text
    except UnicodeDecodeError as error:
        line += len(re.findall(r"\r\n?|\n", error.object[: error.start].decode(error.encoding)))
        raise UndecodableText(f"line {line:,} is not {error.encoding[:6].upper()} text") from error


def decode_sample(data: bytes) -> str:
    """Return text that is only examined, with replacement characters for what does not decode."""
    return "".join(decode_blocks([data], "replace"))


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode a small file and normalize its line endings. Raises UndecodableText."""
    text = _normalize_newlines("".join(decode_blocks([data], errors)))
    if (nul := text.find("\0")) >= 0:
        line = text.count("\n", 0, nul) + 1
        raise UndecodableText(f"line {line:,} has NUL characters, as UTF-16 and UTF-32 do", "UTF-16LE")
    return text


def decode_lines(data: bytes) -> list[str]:
    """Return the lines of a list, whose reader names those that it cannot use."""
    return _normalize_newlines(decode_sample(data)).removesuffix("\n").split("\n")


def text_stream(stream: io.BufferedReader, errors: str = "strict", expected: str = "utf-8") -> TextIO:
    """Read ``stream`` as ``decode_blocks`` does, but as a file with universal newlines."""
    codec = webencodings.decode(head := stream.peek(3)[:3], expected)[1].codec_info.name
    if head.startswith(mark := "\ufeff".encode(codec, "ignore")):
        stream.read(len(mark))
    return io.TextIOWrapper(stream, codec, errors)


def parse_toml(text: str) -> dict[str, Any]:
    """Parse ``text`` as TOML. Raises UnreadableText, which names the line and the column."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UnreadableText(f"it is not TOML: {error}") from error


def normalize_typography(text: str) -> str:
    """Replace typographic quotes, dashes and spaces with their ASCII equivalents."""
    return text.translate(_TO_ASCII)


def _normalize_newlines(text: str) -> str:
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n").rstrip("\x00\x1a")
