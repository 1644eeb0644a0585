"""Finds the spoken lines in subtitles: SubRip, WebVTT, SubViewer, SubStation Alpha and MicroDVD. No I/O.

Large files are read in parts, so any run of whole lines must be recognized.
"""

import html
import re
from itertools import groupby

SUBTITLES = "only the spoken lines of subtitles are learned"
EXAMINED_CHARACTERS = 64 << 10
CUE_LINES_MAX = 5
"""On average, with the number and the times."""

_TIME = r"(?:\d+:)?\d\d?:\d\d(?:[,.:]\d{1,3})?"
_SETTINGS = r"(?:[ \t]+\w+:\S+)*"
_TIMING = re.compile(
    rf"^[ \t]*(?:{_TIME} ?--> ?{_TIME}{_SETTINGS}|\d+:\d\d:\d\d\.\d+,\d+:\d\d:\d\d\.\d+)[ \t]*$", re.MULTILINE
)
_SUBVIEWER_COMMA = re.compile(r",\d+:\d\d:")
"""It is found far faster than a whole timing."""
_EMPTY_LINES = re.compile(r"\n(?:[ \t]*\n)+")
_EVENT = re.compile(rf"^(?:Dialogue: [^,\n]*,{_TIME},(?:[^,\n]*,){{7}}|\{{\d+\}}\{{\d*\}})(.*)", re.MULTILINE)
"""A cue of the formats that have one on each line."""
_EVENT_BREAK = re.compile(r"\\[Nn]|\|")
_NEXT_NUMBER = re.compile(r"\n\d+[ \t]*\n\Z")
_NOT_A_CUE = ("WEBVTT", "NOTE", "STYLE", "REGION")
_STYLE = re.compile(
    r"</?(?:[ibusc]|v|font|lang|ruby|rt)\b[^<>]{0,200}>|<\d[\d:.]+>|\{(?:\\|\w:)[^{}]{0,200}\}"
)
_SOUND = re.compile(r"-? ?\[[^\]]*\]")


def spoken_lines(text: str) -> str | None:
    """Return None unless ``text`` is subtitles. A text that only quotes a few cues is not."""
    head = text[:EXAMINED_CHARACTERS]
    if ("-->" in head or _SUBVIEWER_COMMA.search(head)) and _has_timed_blocks(head):
        lines = [line for block in _EMPTY_LINES.split(text) for line in _cue_lines(block)]
    elif ("Dialogue: " in head or "}{" in head) and _has_events(head):
        lines = [line for cue in _EVENT.findall(text) for line in _EVENT_BREAK.split(cue.replace(r"\h", " "))]
    else:
        return None
    plain = (html.unescape(_STYLE.sub("", line)).strip() for line in lines)
    # Automatic captions repeat each line while it scrolls.
    return "".join(f"{line}\n" for line, _ in groupby(filter(None, plain)) if not _SOUND.fullmatch(line))


def _has_timed_blocks(head: str) -> bool:
    cues, lines = len(_TIMING.findall(head)), sum(map(bool, map(str.strip, head.split("\n"))))
    return cues > 0 and (head.startswith("WEBVTT") or lines < CUE_LINES_MAX * (cues + 1))


def _has_events(head: str) -> bool:
    cues = len(_EVENT.findall(head))
    return cues > 0 and (head.startswith("[Script Info]") or 2 * cues > head.count("\n"))


def _cue_lines(block: str) -> list[str]:
    """A line before the times names the cue. Where the empty line between cues is missing, it is a number."""
    *parts, last = _TIMING.split(block)
    if not parts:  # A header, a comment, or what a cut has left of a cue.
        return [] if block.lstrip().startswith(_NOT_A_CUE) or block.strip().isdigit() else block.split("\n")
    if "\n" not in parts[0].strip():
        del parts[0]
    return "".join([*(_NEXT_NUMBER.sub("", part) for part in parts), last]).split("\n")
