"""Writes a ballot's page: one HTML file whose security policy lets it load and send nothing."""

import base64
import hashlib
import html
import json
import re
from collections.abc import Iterator, Mapping
from importlib import resources
from string import Template

from gossamer.cli.ballot.ballots import Ballot
from gossamer.cli.ballot.codes import MARKER
from gossamer.common.errors import GossamerError
from gossamer.training.data.read_report import printable_name

_DIRECTION_MARKS = re.compile("[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]")
"""Editors insert them unseen. The page finds the directions by itself."""


def resource(name: str) -> str:
    return (resources.files("gossamer.cli.ballot") / name).read_text(encoding="utf-8")


def words_of(translation: str = "") -> dict[str, str]:
    """Return the page's words, with those that ``translation`` has. Raises GossamerError."""
    words = {name: text for _, name, text in _entries(resource("words.txt"))}
    for line, name, text in _entries(translation):
        text = text.lower() if name == "direction" else text
        if name not in words or (name == "direction" and text not in ("ltr", "rtl", "")):
            raise GossamerError(
                f"line {line} of the words cannot be used: {printable_name(name)}",
                why="each line is one of the page's names, an equals sign and its text; a direction is ltr or rtl",
                fix="start from the English words: gossamer ballot words words.txt",
            )
        words[name] = text or words[name]
    return words


def untranslated(words: Mapping[str, str]) -> list[str]:
    return [name for name, text in words_of().items() if text and words[name] == text and name != "direction"]


def _entries(text: str) -> Iterator[tuple[int, str, str]]:
    for number, line in enumerate(text.split("\n"), 1):
        name, _, value = (line := _DIRECTION_MARKS.sub("", line)).partition("=")
        if line.strip() and not line.lstrip().startswith("#"):
            yield number, name.strip().lower(), value.strip()


def page_of(ballot: Ballot, words: Mapping[str, str]) -> str:
    items = [[each.question, *each.answers] for each in ballot.items]
    data = json.dumps({"marker": MARKER, "id": ballot.id, "items": items}, ensure_ascii=False)
    script, style = resource("text.js") + resource("page.js"), resource("page.css")
    return Template(resource("page.html")).substitute(
        {name: html.escape(text) for name, text in words.items()},
        data=data.replace("<", "\\u003c"),
        script=script,
        style=style,
        script_hash=_hash(script),
        style_hash=_hash(style),
    )


def _hash(text: str) -> str:
    return f"sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}"
