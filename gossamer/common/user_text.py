"""Decode hand-edited text and TOML. Errors do not name the file; the caller adds that."""

from __future__ import annotations

import codecs
import re
import tomllib
from typing import Any

_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WIDE = {"x000": "utf-32-le", "000x": "utf-32-be", "x0x0": "utf-16-le", "0x0x": "utf-16-be"}
"""Encodings without a byte order mark, keyed by which of every four bytes are mostly zero in Latin text."""

_TO_ASCII = (
    dict.fromkeys(map(ord, "“”„‟″«»＂"), '"')
    | dict.fromkeys(map(ord, "‘’‚‛′´＇"), "'")
    | dict.fromkeys(map(ord, "‐‑‒–—−"), "-")
    | dict.fromkeys(map(ord, "\u00a0\u2002\u2003\u2007\u2009\u202f\u3000"), " ")
    | dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff"), "")
    | {ord("＝"): "=", ord("＃"): "#", ord("…"): "..."}
)


class UnreadableText(ValueError):
    """The input is not valid text or not valid TOML. ``fix`` says how to correct it."""

    def __init__(self, what: str, fix: str) -> None:
        super().__init__(what)
        self.fix = fix


def detect_encoding(head: bytes) -> str:
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding
    zeros = "".join("0" if head[offset::4].count(0) * 8 > len(head) else "x" for offset in range(4))
    return _WIDE.get(zeros, "utf-8")


def decode_text(data: bytes) -> str:
    """Decode ``data`` and normalize its line endings. Raises UnreadableText."""
    encoding = detect_encoding(data[:4096])
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = len(re.findall(rb"\r\n?|\n", data[: error.start])) + 1
        where = f"line {line} is" if encoding.startswith("utf-8") else "it is"
        raise UnreadableText(
            f"{where} not {encoding.removesuffix('-sig').upper()} text",
            "save the file as UTF-8; most editors offer this under Save As",
        ) from error
    return _normalize_newlines(text)


def decode_lines(data: bytes) -> list[str]:
    text = data.decode(detect_encoding(data[:4096]), "replace")
    return _normalize_newlines(text).removesuffix("\n").split("\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse ``text`` as TOML. Raises UnreadableText, which names the line and the column."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UnreadableText(
            f"it is not TOML: {error}", 'correct that place; a valid line looks like this: name = "mine"'
        ) from error


def normalize_typography(text: str) -> str:
    """Replace typographic quotes, dashes and spaces with their ASCII equivalents."""
    return text.translate(_TO_ASCII)


def _normalize_newlines(text: str) -> str:
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n").rstrip("\x00\x1a")
