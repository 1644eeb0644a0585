"""Divides plain text at the lines with which corpora separate, wrap or number their documents. No I/O."""

import re
from collections.abc import Iterator

from gossamer.training.data.documents import Text
from gossamer.training.data.files.subtitles import SUBTITLES, spoken_lines
from gossamer.training.data.read_report import ReadReport

END_MARKERS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>")
"""The usual end tokens of tokenizers."""
_START_MARKERS = ("<|startoftext|>", "<|begin_of_text|>", "<s>", "<bos>")
_MARKERS = "|".join(map(re.escape, END_MARKERS + _START_MARKERS))
_WIKI_EXTRACTOR_TAGS = r'<doc id="[^\n]*>|</doc>'
_SEPARATOR = re.compile(rf"\n({_MARKERS}|{_WIKI_EXTRACTOR_TAGS})[ \t]*(?=\n|\Z)")
"""A marker must fill its line. Elsewhere, it may be quoted, or end one turn of a formatted chat."""
_FIELDS = r"(?:\n[A-Za-z][A-Za-z0-9-]*: [^\n]*)"
_WET_HEADER = re.compile(
    rf"(?:\A|\n)WARC/1\.[01](?:\nWARC-Type: warcinfo{_FIELDS}*\n{_FIELDS}*|{_FIELDS}*)(?=\n|\Z)"
    rf"|\A(?:(?:WARC-[A-Za-z-]+|Content-Type): [^\n]*\n)*Content-Length: \d+(?=\n\n)"
)
"""Common Crawl's header of a page, or what a cut has left of it. A file's first record has only further fields."""
LINE_ID = re.compile(r"^\d+\t(?=[^\t\n]*+$)(?=.*?[^\W\d])", re.MULTILINE)
"""The number before a line of text, in any script."""
NUMBERED = "the number before each line is not learned"
NUMBERED_LINES_MIN = 20
NUMBERED_SHARE_MIN = 0.9
SEPARATOR_CHARACTERS_MAX = 4096


def separated(text: Text, report: ReadReport) -> Iterator[Text]:
    """Yield the texts between the separators in ``text``, which is a file or a part of one."""
    if (pages := _wet_pages(text, report)) is not None:
        yield from pages
    elif (spoken := spoken_lines(text.text)) is not None:
        report.note(SUBTITLES)
        yield from [Text(spoken, ends=text.ends)] if spoken else []
    else:
        yield from between_markers(_without_line_ids(text, report), report)


def begins_with_separator(text: str) -> bool:
    """Return whether the text before this part of a file has ended."""
    start = "\n" + text[:SEPARATOR_CHARACTERS_MAX].lstrip("\n")
    return bool(_SEPARATOR.match(start) or _WET_HEADER.match(start))


def _wet_pages(text: Text, report: ReadReport) -> list[Text] | None:
    """Return the pages in a part of a WET file, or None if ``text`` is to be read otherwise."""
    if "Content-Length: " not in text.text and "WARC/1." not in text.text:
        return None
    *pages, rest = _WET_HEADER.split(text.text)
    if not pages:
        return None
    report.note("WARC headers separate texts, and are not learned")
    ends = [*(True for _ in pages), text.ends]
    return [
        Text(page.strip("\n") + "\n", ends=end)
        for page, end in zip([*pages, rest], ends, strict=True)
        if page.strip()
    ]


def _without_line_ids(text: Text, report: ReadReport) -> Text:
    """Remove the number and the tab before each sentence, as in the Leipzig corpora."""
    if not text.text[:1].isdigit():
        return text
    sentences, count = LINE_ID.subn("", text.text)
    if count < max(NUMBERED_LINES_MIN, NUMBERED_SHARE_MIN * sentences.count("\n")):
        return text
    report.note(NUMBERED)
    return Text(sentences, ends=text.ends)


def between_markers(text: Text, report: ReadReport) -> Iterator[Text]:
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
