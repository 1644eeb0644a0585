"""Decoding of hand-edited text, and suggested corrections for TOML mistakes."""

from __future__ import annotations

import codecs

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.user_text import UnreadableText, decode_lines, decode_text, parse_toml

TEXT = '# für alle\nname = "zürich"\n\nthreads = 2\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_text_is_independent_of_encoding_and_line_endings(encoding: str, line_end: str) -> None:
    data = TEXT.replace("\n", line_end).encode(encoding)
    assert decode_text(data) == TEXT
    assert decode_lines(data) == TEXT.split("\n")[:-1]


def test_dos_eof_and_repeated_bom_are_stripped() -> None:
    assert decode_text(TEXT.encode() + b"\x1a") == TEXT
    assert decode_text(codecs.BOM_UTF8 * 2 + TEXT.encode()) == TEXT


@pytest.mark.parametrize(
    ("data", "what"),
    [
        (TEXT.encode("cp1252"), "line 1 is not UTF-8"),
        (b"a = 1\r\nb = '\xe9'", "line 2 is not UTF-8"),
        (b"\xff\xfea\x00\x00\xd8", "it is not UTF-16"),
    ],
)
def test_legacy_encodings_are_rejected(data: bytes, what: str) -> None:
    with pytest.raises(UnreadableText, match=what) as caught:
        decode_text(data)
    assert "UTF-8" in caught.value.fix


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_or_raise_unreadable_text(data: bytes) -> None:
    assert len(decode_lines(data)) <= 1 + data.count(b"\n") + data.count(b"\r")
    try:
        parse_toml(decode_text(data))
    except UnreadableText as error:
        assert error.fix  # noqa: PT017 - the input may also be valid


@pytest.mark.parametrize("line", ["name = “mine”", "lan = True", "seed = 2", "a = \x1b[2J'", "\x1b[2J = 1"])
def test_a_toml_error_names_its_place(line: str) -> None:
    with pytest.raises(UnreadableText, match="at line 2, column") as caught:
        parse_toml(f"seed = 1\n{line}\n[train]\nsteps = 7")
    assert str(caught.value).isprintable()
