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


@pytest.mark.parametrize(
    ("written", "cause", "right"),
    [
        ("name = “mine”", "typographic", 'name = "mine"'),
        ("„name“ = ‚mine‘", "typographic", "\"name\" = 'mine'"),
        ("rate = −1", "typographic", "rate = -1"),
        ("name =\N{NO-BREAK SPACE}1", "typographic", "name = 1"),
        ("\N{NO-BREAK SPACE}name = 1", "typographic", "name = 1"),
        ("name\N{ZERO WIDTH SPACE} = 1", "typographic", "name = 1"),
        ("// mine", "comment", "# mine"),
        ("; mine", "comment", "# mine"),
        ('name: "mine"', "separated by =", 'name = "mine"'),
        ("lan = True", "lowercase", "lan = true"),
        ("lan = no", "lowercase", "lan = false"),
        ("threads =", "left out", "# threads ="),
        ("part = None", "left out", "# part = None"),
        ("threads = 2;", "semicolon", "threads = 2"),
        ("rate = 0,001", "numbers", "rate = 0.001"),
        ("rate = .5", "numbers", "rate = 0.5"),
        ("steps = 1,000,000", "numbers", "steps = 1000000"),
        ("steps = 1,000", "commas", "steps = 1000"),
        ("name = mine", "quotes", 'name = "mine"'),
        ("data_path = /home/ada/my texts", "quotes", 'data_path = "/home/ada/my texts"'),
        ('data_path = "C:\\Users\\ada"', "single", "data_path = 'C:\\Users\\ada'"),
        ("disk_bytes_max = 20 GiB", "quotes", 'disk_bytes_max = "20 GiB"'),
        ("part = 1/2", "quotes", 'part = "1/2"'),
        ("allow = [12D3, 12D4]", "quotes", 'allow = ["12D3", "12D4"]'),
        ('name = "mine', "quotes", 'name = "mine"'),
    ],
)
def test_toml_mistake_gets_a_corrected_line(written: str, cause: str, right: str) -> None:
    before, after = "seed = 1", "[train]\nsteps = 7"
    with pytest.raises(UnreadableText, match="line 2, ") as caught:
        parse_toml(f"{before}\n{written}\n{after}")
    assert cause in str(caught.value)
    assert caught.value.fix.endswith(f"line 2 to: {right}")
    assert parse_toml(f"{before}\n{right}\n{after}")["train"] == {"steps": 7}


def test_mistake_inside_a_list_is_corrected() -> None:
    with pytest.raises(UnreadableText, match="line 2") as caught:
        parse_toml("listen = [\n  “/ip4/127.0.0.1/tcp/0”,\n]\n")
    assert caught.value.fix.endswith('line 2 to: "/ip4/127.0.0.1/tcp/0",')


@pytest.mark.parametrize(
    ("text", "what", "fix"),
    [
        ("a = 1\na = 2", "line 2, a = 2, sets a key", "remove one"),
        ("[a]\n[b]\n[a]", "line 3, [a], sets a key", "remove one"),
        ('```toml\nname = "a"\n```', "line 1, ```toml: it is a Markdown", "remove line 1"),
        ("a = 1\n= 3", "line 2, = 3, is not TOML: Invalid statement", "correct line 2"),
        ("a = [1,\n  2\n", "line 2, 2, is not TOML: Unclosed array", "correct line 2"),
        ("a = {" + "x.:" * 90, "x.:..., is not TOML", "correct line 1"),
        ("a = \x1b[2J'", r"a = \x1b[2J'", "correct line 1"),
    ],
)
def test_other_toml_errors_show_the_line(text: str, what: str, fix: str) -> None:
    with pytest.raises(UnreadableText) as caught:
        parse_toml(text)
    assert what in str(caught.value)
    assert fix in caught.value.fix
