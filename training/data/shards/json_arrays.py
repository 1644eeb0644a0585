"""Reads byte ranges of a JSON array of objects, so that adjacent ranges yield every record exactly once.

A range usually begins inside a record. From each opening brace, values are parsed for as long as commas separate
them. If an enclosing value continues after them, they were nested, and the search goes on from there. Objects that
reach the end of the range are records if they have the keys of the file's first ones, or if their list goes on and on.
"""

import codecs
import json
import re
from contextlib import suppress
from typing import Any, BinaryIO, Literal

from gossamer.training.data.parsing.structured_files import (
    EXAMPLE_CHARACTERS_MAX,
    TOKEN_BYTES_MAX,
    WRAPPER_KEYS,
    is_cut_off,
    is_json_lines,
)

HEAD_BYTES, HEAD_RECORDS_MIN = 128 << 10, 4
"""A file is divided if its head has at least this many whole records."""
LOOKAHEAD_BYTES = 8 << 10
NESTED_BYTES_MAX = 4 << 20
"""A list of unfamiliar objects that goes on this far beyond a range is taken to be the array itself."""

_DECODER = json.JSONDecoder()
_AFTER_STRING = (",", ":", "]", "}")
"""After a brace and a quote, these show that the quote closes a string instead of opening a key."""
_SPACE = re.compile(r"[ \t\r\n]*")


def json_access(head: bytes) -> Literal["array", "lines", "whole"]:
    """Return how a .json file that begins with ``head`` can be divided."""
    return _first_records(head)[0]


def _first_records(head: bytes) -> tuple[Literal["array", "lines", "whole"], list[Any]]:
    text = head.removeprefix(codecs.BOM_UTF8).decode("latin-1").lstrip()
    with suppress(ValueError, RecursionError):
        if is_array := text.startswith("[") and not is_json_lines(text):
            records, offset = [], 0
            for _ in range(HEAD_RECORDS_MIN):
                record, offset = _DECODER.raw_decode(text := text[offset:].lstrip()[1:].lstrip())
                records.append(record)
        else:
            records = [json.loads(line) for line in text.split("\n")[:HEAD_RECORDS_MIN]]
        if all(map(_is_record, records)):
            return "array" if is_array else "lines", records
    return "whole", []


def _is_record(value: object) -> bool:
    if not isinstance(value, dict) or any(key.lstrip().startswith(_AFTER_STRING) for key in value):
        return False
    return not any(isinstance(value.get(key), list) for key in WRAPPER_KEYS)


def array_lines(stream: BinaryIO, start: int, end: int, head: bytes) -> bytes:
    """Return the records that begin in ``start:end`` as JSON Lines. A damaged one becomes a line that is not JSON."""
    known = [set(record) for record in _first_records(head)[1]]
    scanner, records, offset = _Scanner(stream, start, end - start, known), [], 0
    while (offset := scanner.text.find("{", offset, end - start)) >= 0:
        found, offset = scanner.records_from(offset)
        records += found
    return "".join(each.replace("\r", "").replace("\n", "") + "\n" for each in records).encode("latin-1")


def _is_nested(separator: str, following: str) -> bool:
    return separator in (":", "}") or (separator == "]" and following in (",", "]", "}"))


class _Scanner:
    """``text`` has one character for each byte from ``start``, and grows when a value reaches beyond it."""

    def __init__(self, stream: BinaryIO, start: int, length: int, known: list[set[str]]) -> None:
        stream.seek(start)
        self._stream, self._length, self._known = stream, length, known
        self.text = stream.read(length + LOOKAHEAD_BYTES).decode("latin-1")

    def records_from(self, offset: int) -> tuple[list[str], int]:
        """Return the records that follow each other from the brace at ``offset``, and where to search next."""
        quote, at = self._token(offset + 1)
        is_in_string = quote != '"' or self._token(at + 1)[0] in _AFTER_STRING
        if is_in_string or (end := self._end_of_value(offset)) is None:
            return [], offset + 1
        records = []
        while True:
            records.append(self.text[offset:end])
            separator, at = self._token(end)
            following, offset = self._token(at + 1)
            if separator != ",":
                return [] if _is_nested(separator, following) else records, at
            # The next range finds only intact objects, so anything else is read here.
            if (end := self._end_of_value(offset)) is None:
                return [*records, self.text[offset : offset + 1]], offset + 1
            if offset >= self._length and following == "{":
                is_familiar = any(self._has_known_keys(record) for record in records)
                return records if is_familiar or not self._is_in_nested_list(end) else [], offset

    def _has_known_keys(self, record: str) -> bool:
        return record.startswith("{") and set(json.loads(record)) in self._known

    def _is_in_nested_list(self, end: int | None) -> bool:
        """Follow the list of a value that ends at ``end``, and return whether an enclosing value continues."""
        while end is not None and end < self._length + NESTED_BYTES_MAX:
            separator, at = self._token(end)
            following, offset = self._token(at + 1)
            if separator != ",":
                return _is_nested(separator, following)
            end = self._end_of_value(offset)
        return False

    def _token(self, offset: int) -> tuple[str, int]:
        """Return the next character that is not a space, or "" at the end of the file, and its offset."""
        while True:
            space = _SPACE.match(self.text, offset)
            assert space is not None
            if (at := space.end()) < len(self.text) or not self._read_more():
                return self.text[at : at + 1], at

    def _end_of_value(self, offset: int) -> int | None:
        while True:
            try:
                end = _DECODER.raw_decode(self.text, offset)[1]
                if end < len(self.text) - TOKEN_BYTES_MAX or not self._read_more():
                    return end
            except (ValueError, RecursionError) as error:
                if not (is_cut_off(error) and self._read_more()):
                    return None

    def _read_more(self) -> bool:
        beyond = max(LOOKAHEAD_BYTES, len(self.text) - self._length)
        more = self._stream.read(3 * beyond) if beyond < EXAMPLE_CHARACTERS_MAX else b""
        self.text += more.decode("latin-1")
        return bool(more)
