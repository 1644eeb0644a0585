"""Divides plain text at the lines with which corpora separate or wrap their documents. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator

from gossamer.training.data.documents import Text
from gossamer.training.data.read_report import ReadReport

END_MARKERS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>")
"""The usual end tokens of tokenizers."""
_START_MARKERS = ("<|startoftext|>", "<|begin_of_text|>", "<s>", "<bos>")
_MARKERS = "|".join(map(re.escape, END_MARKERS + _START_MARKERS))
_WIKI_EXTRACTOR_TAGS = r'<doc id="[^\n]*>|</doc>'
_SEPARATOR = re.compile(rf"\n({_MARKERS}|{_WIKI_EXTRACTOR_TAGS})[ \t]*(?=\n|\Z)")
"""A marker must fill its line. Elsewhere, it may be quoted, or end one turn of a formatted chat."""


def separated(text: Text, report: ReadReport) -> Iterator[Text]:
    """Yield the texts between the separators in ``text``, which is a file or a part of one."""
    *parts, rest = _SEPARATOR.split("\n" + text.text)
    if not parts:
        yield text
        return
    for separator in dict.fromkeys(parts[1::2]):
        if not separator.startswith("<doc "):
            report.note(f"a line of {separator} separates texts")
    yield from (Text(part.strip("\n") + "\n") for part in parts[::2] if part.strip())
    if rest.strip():
        yield Text(rest.lstrip("\n"), ends=text.ends)
