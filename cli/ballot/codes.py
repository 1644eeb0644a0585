"""Finds and decodes the codes in which votes return. ``page.js`` writes them. No I/O.

A code is MARKER and Base32. Other characters are skipped, so a messenger may wrap, quote or escape it. Its bytes are
a header, one byte for each question from the voter's first on, the corrections, and a CRC-32 of all that.
Long corrections are divided among several codes with the same votes. Joined, they are separated by NUL, and each
question has the same number of them.
"""

import base64
import re
import struct
import zlib
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

MARKER = "GSMVOTE"
UNANSWERED, FIRST, SECOND, TIE, NEITHER = CHOICES = range(5)
"""FIRST and SECOND are the places of the answers in the page's data."""

_HEADER = struct.Struct(">5s5sIHHI")
"""The ballot, the voter, the revision, the first question, the number of questions and the size of the corrections."""
_PART = struct.Struct(">xHH")
"""After the byte 255, which begins no text: the number of this piece of the corrections, and how many there are."""
_CHECK_BYTES = 4
_MARKER = re.compile(r"[\W_]{0,16}".join(MARKER), re.IGNORECASE)
_SKIPPED = re.compile("[^A-Z2-7]+")


class Choice(NamedTuple):
    language: int
    content: int
    is_swapped: bool
    """True if the second answer was shown first."""


class Code(NamedTuple):
    ballot: str
    voter: str
    revision: int
    """It rises with each of the voter's changes."""
    start: int
    choices: tuple[Choice, ...]
    parts: int
    part: int
    corrections: bytes


class Found(NamedTuple):
    line: int
    letters: str
    """If the code is damaged, they run on into the following text."""
    code: Code | str
    """The code, or why it cannot be used."""


def codes_in(text: str) -> Iterator[Found]:
    line, counted = 1, 0
    for match, following in pairwise([*_MARKER.finditer(text), None]):
        assert match is not None
        line, counted = line + text.count("\n", counted, match.start()), match.start()
        rest = text[match.end() : following.start() if following else None]
        found = [Found(line, each := _SKIPPED.sub("", rest), _decoded(each))]
        if isinstance(found[0].code, str):  # It may be in lower case, which is otherwise that of markup.
            found.append(Found(line, each := _SKIPPED.sub("", rest.upper()), _decoded(each)))
        yield found[-1] if isinstance(found[-1].code, Code) else found[0]


def sender_of(letters: str) -> str:
    """Return the letters that name a code's ballot, voter and revision, or "" if it ends before them."""
    return letters[:22] if len(letters) >= 22 else ""


def _decoded(letters: str) -> Code | str:
    if len(head := _bytes(letters, _HEADER.size)) < _HEADER.size:
        return "its end is missing"
    ballot, voter, revision, start, count, size = _HEADER.unpack(head)
    end = _HEADER.size + count + size
    if len(data := _bytes(letters, end + _CHECK_BYTES)) < end + _CHECK_BYTES:
        return "its end is missing, or some letters were changed"
    if zlib.crc32(data[:end]) != int.from_bytes(data[end:]):
        return "some letters were changed or are missing"
    values, texts, part, parts = data[_HEADER.size : end - size], data[end - size : end], 0, 1
    if texts[:1] == b"\xff" and size >= _PART.size:
        (part, parts), texts = _PART.unpack_from(texts), texts[_PART.size :]
    if part >= parts or (texts and not count) or any(each >= 2 * len(CHOICES) ** 2 for each in values):
        return "it was not written by a ballot's page"
    choices = (Choice(*divmod(value // 2, len(CHOICES)), is_swapped=bool(value % 2)) for value in values)
    return Code(ballot.hex(), voter.hex(), revision, start, tuple(choices), parts, part, texts)


def _bytes(letters: str, count: int) -> bytes:
    """Decode up to ``count`` bytes."""
    wanted = letters[: -(-count * 8 // 5)]
    return base64.b32decode(wanted + "A" * (-len(wanted) % 8))[: min(count, len(wanted) * 5 // 8)]
