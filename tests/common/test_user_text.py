"""Decoding of users' text, and the errors of TOML."""

import codecs
import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.user_text import (
    UnreadableText,
    decode_blocks,
    decode_lines,
    decode_text,
    parse_toml,
    text_stream,
)

TEXT = '# für alle\nname = "zürich"\n\nthreads = 2\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_text_is_independent_of_encoding_and_line_endings(encoding: str, line_end: str) -> None:
    data = TEXT.replace("\n", line_end).encode(encoding)
    assert decode_text(data) == TEXT
    assert decode_lines(data) == TEXT.split("\n")[:-1]


@given(st.text(), st.sampled_from(["utf-8", "utf-16-le", "utf-16-be"]), st.integers(1, 5))
def test_blocks_and_streams_follow_the_mark(text: str, encoding: str, size: int) -> None:
    data = f"\ufeff{text}".encode(encoding)
    assert "".join(decode_blocks(data[at : at + size] for at in range(0, len(data), size))) == text
    assert text_stream(io.BufferedReader(io.BytesIO(data))).read() == io.StringIO(text, newline=None).read()


def test_the_line_is_counted_across_blocks() -> None:
    with pytest.raises(UnreadableText, match="line 4 is not UTF-8"):
        list(decode_blocks([b"one\ntwo\n\xc3", b"\xa9\ncaf\xe9\n"]))


def test_dos_eof_and_repeated_bom_are_stripped() -> None:
    assert decode_text(TEXT.encode() + b"\x1a") == TEXT
    assert decode_text(codecs.BOM_UTF8 * 2 + TEXT.encode()) == TEXT


@pytest.mark.parametrize(
    ("data", "what"),
    [
        (TEXT.encode("cp1252"), "line 1 is not UTF-8"),
        (b"a = 1\r\nb = '\xe9'", "line 2 is not UTF-8"),
        (b"\xff\xfea\x00\n\x00\x00\xd8", "line 2 is not UTF-16"),
        (b"\x00\x00\xfe\xff\x00\x00\x00a", "line 1 is not UTF-8"),
        *(("a = 1\n".encode(name), "line 1 has NUL") for name in ("utf-16-le", "utf-16-be", "utf-32")),
    ],
)
def test_other_encodings_are_rejected(data: bytes, what: str) -> None:
    with pytest.raises(UnreadableText, match=what) as caught:
        decode_text(data)
    assert "-t UTF-8 a.toml > a.toml.utf8" in caught.value.fix(Path("a.toml"))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_or_raise_unreadable_text(data: bytes) -> None:
    assert len(decode_lines(data)) <= 1 + data.count(b"\n") + data.count(b"\r")
    try:
        parse_toml(decode_text(data))
    except UnreadableText as error:
        assert error.fix(Path("a"))  # noqa: PT017 - the input may also be valid


@pytest.mark.parametrize("line", ["name = “mine”", "lan = True", "seed = 2", "a = \x1b[2J'", "\x1b[2J = 1"])
def test_a_toml_error_names_its_place(line: str) -> None:
    with pytest.raises(UnreadableText, match="at line 2, column") as caught:
        parse_toml(f"seed = 1\n{line}\n[train]\nsteps = 7")
    assert str(caught.value).isprintable()
