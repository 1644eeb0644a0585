"""Decode hand-edited text and explain common TOML mistakes. Errors do not name the file; the caller adds that."""

from __future__ import annotations

import codecs
import re
import tomllib
from collections.abc import Callable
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

_POSITION = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")
_ASSIGNMENT = re.compile(r"([\w.\"'-]+)\s*[=:]\s*(.+?)\s*")
_BOOLEANS = {"True": "true", "False": "false", "TRUE": "true", "FALSE": "false", "yes": "true", "no": "false"}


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
    """Parse ``text`` as TOML. Raises UnreadableText with a suggested correction."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _explain_error(text, str(error)) from error


def normalize_typography(text: str) -> str:
    """Replace typographic quotes, dashes and spaces with their ASCII equivalents."""
    return text.translate(_TO_ASCII)


def _normalize_newlines(text: str) -> str:
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n").rstrip("\x00\x1a")


def _explain_error(text: str, message: str) -> UnreadableText:
    lines = text.split("\n")
    number = _line_of(message) or len(text.rstrip().split("\n"))
    line = lines[number - 1].strip(" \t")
    reason = _POSITION.sub("", message)
    if "overwrite" in reason or "twice" in reason:
        return UnreadableText(
            f"line {number}, {_excerpt(line)}, sets a key that is already set above", "remove one of the two"
        )
    for cause, repair in _REPAIRS:
        repaired = repair(line)
        if repaired != line and _parses_through([*lines[: number - 1], repaired, *lines[number:]], number):
            change = f"change line {number} to: {_printable(repaired.strip())}"
            fix = change if repaired else f"remove line {number}"
            return UnreadableText(f"line {number}, {_excerpt(line)}: {cause}", fix)
    return UnreadableText(
        f"line {number}, {_excerpt(line)}, is not TOML: {reason}",
        f'correct line {number}; a valid line looks like this: name = "mine"',
    )


def _line_of(message: str) -> int:
    """Return the line number in a parser error, or 0 for the end of the document."""
    position = _POSITION.search(message)
    return int(position[1] or 0) if position else 0


def _parses_through(lines: list[str], number: int) -> bool:
    """Return whether ``lines`` parse without an error up to and including line ``number``."""
    try:
        tomllib.loads("\n".join(lines))
    except tomllib.TOMLDecodeError as error:
        return _line_of(str(error)) > number
    return True


def _on_value(change: Callable[[str], str]) -> Callable[[str], str]:
    """Return a repair function that applies ``change`` to the value of a ``key = value`` line."""

    def changed(line: str) -> str:
        match = _ASSIGNMENT.fullmatch(line)
        return f"{match[1]} = {change(match[2])}" if match else line

    return changed


def _repair_number(value: str) -> str:
    value = re.sub(
        r"^(-?\d{1,3})((?:,\d{3}){2,})$", lambda match: match[1] + match[2].replace(",", ""), value
    )
    value = re.sub(r"^(-?\d*),(\d+)$", r"\1.\2", value)
    return re.sub(r"^(-?)0*(\d*)\.(\d*)$", lambda match: f"{match[1]}{match[2] or 0}.{match[3] or 0}", value)


def _quote(value: str) -> str:
    """Quote ``value``, or each item of a list, unless it may have been meant as something other than a string."""
    if re.fullmatch(r"\[[^\"'\[\]]*\]", value):
        return f"[{', '.join(_quote(item.strip()) for item in value[1:-1].split(',') if item.strip())}]"
    bare = value.strip("\"'")
    if not re.search(r"[^\W\d_]|/", bare) or bare[:1] in "[{" or {'"', "'"} & set(bare):
        return value
    return f"'{bare}'" if "\\" in bare else f'"{bare}"'


_REPAIRS: tuple[tuple[str, Callable[[str], str]], ...] = (
    ("it has typographic quotes, dashes or spaces", normalize_typography),
    ("it is a Markdown code fence", lambda line: re.sub(r"^```.*$", "", line)),
    ("a comment begins with #", lambda line: re.sub(r"^(//|;|--|%)", "#", line)),
    ("a key and its value are separated by =", _on_value(lambda value: value)),
    ("true and false are written in lowercase", _on_value(lambda value: _BOOLEANS.get(value, value))),
    (
        "a key without a value must be left out",
        lambda line: re.sub(r"^(.*=\s*(None|null|nil)?)$", r"# \1", line),
    ),
    ("no comma or semicolon may follow a value", _on_value(lambda value: value.rstrip(",; "))),
    (
        "numbers have no commas: write 1000 or 1.0",
        _on_value(lambda value: re.sub(r"^([1-9]\d{0,2}),(\d{3})$", r"\1\2", value)),
    ),
    ("numbers are written like 1000, 0.5 or 1e-3", _on_value(_repair_number)),
    ("text needs quotes, single ones if it contains a backslash", _on_value(_quote)),
)
"""Common mistakes, each with a function that repairs the line. The first repair that parses is suggested."""


def _printable(line: str) -> str:
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode() for char in line.expandtabs()
    )


def _excerpt(line: str) -> str:
    line = _printable(line)
    return line if len(line) <= 80 else line[:77] + "..."
