"""Text as people type and save it: its encoding, its line ends, and what is usually wrong with TOML.

Owns how a file's first bytes tell its encoding, and what to type in the place of a line that is no TOML: whatever is
proposed was parsed first. Knows no files and no settings: whoever reads one names it in an error of its own.
"""

from __future__ import annotations

import codecs
import re
import tomllib
from collections.abc import Callable
from typing import Any

_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WIDE = {"x000": "utf-32-le", "000x": "utf-32-be", "x0x0": "utf-16-le", "0x0x": "utf-16-be"}
"""Encodings by which of four bytes are mostly zero in western text."""

_TYPEWRITER = (
    dict.fromkeys(map(ord, "“”„‟″«»＂"), '"')
    | dict.fromkeys(map(ord, "‘’‚‛′´＇"), "'")
    | dict.fromkeys(map(ord, "‐‑‒–—−"), "-")
    | dict.fromkeys(map(ord, "\u00a0\u2002\u2003\u2007\u2009\u202f\u3000"), " ")
    | dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff"), "")
    | {ord("＝"): "=", ord("＃"): "#", ord("…"): "..."}
)
"""Characters of word processors and web pages, and those that programs know."""

_PLACE = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")
_ASSIGNMENT = re.compile(r"([\w.\"'-]+)\s*[=:]\s*(.+?)\s*")
_WORDS = {"True": "true", "False": "false", "TRUE": "true", "FALSE": "false", "yes": "true", "no": "false"}


class UnreadableText(ValueError):
    """Bytes that are no text, or text that is no TOML; ``fix`` says what to type or do instead."""

    def __init__(self, what: str, fix: str) -> None:
        super().__init__(what)
        self.fix = fix


def likeliest_encoding(head: bytes) -> str:
    """What a file that begins with ``head`` is written in, if it is text."""
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding
    zeros = "".join("0" if head[place::4].count(0) * 8 > len(head) else "x" for place in range(4))
    return _WIDE.get(zeros, "utf-8")


def text_of(data: bytes) -> str:
    """The text in ``data``, with line breaks as they are on Unix. Raises UnreadableText."""
    encoding = likeliest_encoding(data[:4096])
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = len(re.findall(rb"\r\n?|\n", data[: error.start])) + 1
        where = f"line {line} is" if encoding.startswith("utf-8") else "it is"
        raise UnreadableText(
            f"{where} not {encoding.removesuffix('-sig').upper()} text",
            "save the file as UTF-8; editors offer it where a file is saved under a name",
        ) from error
    return _as_on_unix(text)


def lines_of(data: bytes) -> list[str]:
    """The lines in ``data``, of which some may be damaged."""
    return _as_on_unix(data.decode(likeliest_encoding(data[:4096]), "replace")).removesuffix("\n").split("\n")


def parse_toml(text: str) -> dict[str, Any]:
    """The table that ``text`` is. Raises UnreadableText."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _mistake(text, str(error)) from error


def straightened(text: str) -> str:
    """``text`` with the quotes, dashes and spaces that a typewriter has, in the place of those that look like them."""
    return text.translate(_TYPEWRITER)


def _as_on_unix(text: str) -> str:
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n").rstrip("\x00\x1a")


def _mistake(text: str, said: str) -> UnreadableText:
    lines = text.split("\n")
    number = _line_of(said) or len(text.rstrip().split("\n"))
    line = lines[number - 1].strip(" \t")
    reason = _PLACE.sub("", said)
    if "overwrite" in reason or "twice" in reason:
        return UnreadableText(
            f"line {number}, {_shown(line)}, sets again what is set above", "remove one of the two"
        )
    for cause, repair in _REPAIRS:
        better = repair(line)
        if better != line and _gets_further([*lines[: number - 1], better, *lines[number:]], number):
            fix = (
                f"write in line {number}: {_printable(better.strip())}" if better else f"remove line {number}"
            )
            return UnreadableText(f"line {number}, {_shown(line)}: {cause}", fix)
    return UnreadableText(
        f"line {number}, {_shown(line)}, is not TOML: {reason}",
        f'correct line {number}; a line of TOML is for example: name = "mine"',
    )


def _line_of(said: str) -> int:
    """The line that a parser complains of, or 0 for the end of the text."""
    place = _PLACE.search(said)
    return int(place[1] or 0) if place else 0


def _gets_further(lines: list[str], number: int) -> bool:
    """Whether nothing is wrong with ``lines``, or only after line ``number``."""
    try:
        tomllib.loads("\n".join(lines))
    except tomllib.TOMLDecodeError as error:
        return _line_of(str(error)) > number
    return True


def _assigned(change: Callable[[str], str]) -> Callable[[str], str]:
    """``change`` to the value of a line that sets one."""

    def changed(line: str) -> str:
        found = _ASSIGNMENT.fullmatch(line)
        return f"{found[1]} = {change(found[2])}" if found else line

    return changed


def _number(value: str) -> str:
    value = re.sub(
        r"^(-?\d{1,3})((?:,\d{3}){2,})$", lambda found: found[1] + found[2].replace(",", ""), value
    )
    value = re.sub(r"^(-?\d*),(\d+)$", r"\1.\2", value)
    return re.sub(r"^(-?)0*(\d*)\.(\d*)$", lambda found: f"{found[1]}{found[2] or 0}.{found[3] or 0}", value)


def _text(value: str) -> str:
    """``value`` in quotes, or each part of a list, unless it may have been meant for something else than text."""
    if re.fullmatch(r"\[[^\"'\[\]]*\]", value):
        return f"[{', '.join(_text(item.strip()) for item in value[1:-1].split(',') if item.strip())}]"
    bare = value.strip("\"'")
    if not re.search(r"[^\W\d_]|/", bare) or bare[:1] in "[{" or {'"', "'"} & set(bare):
        return value
    return f"'{bare}'" if "\\" in bare else f'"{bare}"'


_REPAIRS: tuple[tuple[str, Callable[[str], str]], ...] = (
    ("it has typographic quotes, dashes or spaces", straightened),
    ("it belongs to the page that this was copied from", lambda line: re.sub(r"^```.*$", "", line)),
    ("a comment begins with #", lambda line: re.sub(r"^(//|;|--|%)", "#", line)),
    ("between name and value stands =", _assigned(lambda value: value)),
    ("true and false are written in small letters", _assigned(lambda value: _WORDS.get(value, value))),
    ("what has no value is left out", lambda line: re.sub(r"^(.*=\s*(None|null|nil)?)$", r"# \1", line)),
    ("nothing follows a value", _assigned(lambda value: value.rstrip(",; "))),
    (
        "a thousand is written 1000, and one 1.0",
        _assigned(lambda value: re.sub(r"^([1-9]\d{0,2}),(\d{3})$", r"\1\2", value)),
    ),
    ("numbers are written like 1000, 0.5 or 1e-3", _assigned(_number)),
    ("text stands in quotes, in single ones where it has a backslash", _assigned(_text)),
)
"""What people write, as a cause, and what turns it into TOML. The first that helps is told."""


def _printable(line: str) -> str:
    """``line`` with what nobody sees spelled out."""
    return "".join(
        each if each.isprintable() else each.encode("unicode_escape").decode() for each in line.expandtabs()
    )


def _shown(line: str) -> str:
    line = _printable(line)
    return line if len(line) <= 80 else line[:77] + "..."
