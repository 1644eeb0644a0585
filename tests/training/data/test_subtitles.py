"""Subtitles give only their spoken lines."""

from pathlib import Path

import pytest

from gossamer.training.data.files.subtitles import SUBTITLES, spoken_lines
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport

SPOKEN = "Where is the key?\nIn box\n1984\nTom & I hid it.\n"
FORMATS = {
    "film.srt": "1\n00:00:01,000 --> 00:00:02,000\n{\\an8}<i>Where is the key?</i>\n\n"
    "2\n00:00:03,000 --> 00:00:04,000 X1:40 X2:600\nIn box\n1984\n \n"
    '3\n00:00:05,000 --> 00:00:06,000\n[door slams]\n<font color="red">Tom & I hid it.</font>\n',
    "dense.txt": "1\n00:00:01,000 --> 00:00:02,000\nWhere is the key?\n2\n00:00:03,000 --> 00:00:04,000\n"
    "In box\n1984\n3\n00:00:05,000 --> 00:00:06,000\nTom & I hid it.",
    "film.vtt": "WEBVTT\nKind: captions\n\nNOTE by Ada\n\nSTYLE\n::cue { color: red }\n\n"
    "intro\n00:01.000 --> 00:02.000 align:start position:0%\n<v Ada>Where<00:00:01.500><c> is</c> the key?\n\n"
    "00:02.000 --> 00:04.000\nWhere is the key?\nIn box\n1984\n\n00:05.000 --> 00:06.000\nTom &amp; I hid it.\n",
    "film.sbv": "0:00:01.000,0:00:02.000\nWhere is the key?\n\n0:00:03.000,0:00:04.000\nIn box\n1984\n\n"
    "0:00:05.000,0:00:06.000\nTom & I hid it.\n",
    "film.ass": "[Script Info]\nTitle: Keys\n\n[Events]\nFormat: Layer, Start, End, Style, Name, Text\n"
    "Dialogue: 0,0:00:01.00,0:00:02.00,Default,Ada,0,0,0,,{\\i1}Where is the key?\\NIn box\\N1984\n"
    "Comment: 0,0:00:01.00,0:00:02.00,Default,,0,0,0,,To do\n"
    "Dialogue: 0,0:00:05.00,0:00:06.00,Default,,0,0,0,,Tom & I hid it.\n",
    "film.sub": "{25}{50}{y:i}Where is the key?\n{75}{100}In box|1984\n{125}{150}Tom & I hid it.\n",
}


@pytest.mark.parametrize("name", FORMATS)
def test_each_format_gives_the_same_lines(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text(FORMATS[name], "utf-8-sig", newline="\r\n")
    documents = list(UserData("text", DataLocation(tmp_path), report := ReadReport()).documents(report))
    assert [document.text for document in documents] == [SPOKEN]
    assert SUBTITLES in report.remarks()


def test_a_cut_after_any_line_changes_nothing() -> None:
    cues = [f"{n}\n00:00:{n:02},000 --> 00:00:{n:02},900\nLine {n},\nand its rest {n}.\n\n" for n in range(9)]
    lines = "".join(cues).splitlines(keepends=True)
    for cut in range(5, len(lines) - 5):
        parts = [spoken_lines("".join(part)) for part in (lines[:cut], lines[cut:])]
        assert "".join(parts) == "".join(f"Line {n},\nand its rest {n}.\n" for n in range(9))


@pytest.mark.parametrize(
    "text",
    ["A guide to subtitles.\n" * 20 + FORMATS["film.srt"], "09:00 --> 10:00 Breakfast\n" * 20, "a --> b\n"],
)
def test_other_text_is_left_as_it_is(text: str) -> None:
    assert spoken_lines(text) is None
