"""Notices text that decodes as Windows-1252 but was written in another Latin code page.

These code pages assign a character to almost every byte, so only the language can distinguish them. Statistical
detectors often take short French or Danish texts for Czech ones. Here a code page is suspected only if it turns the
text's letters into those of one language and Windows-1252 does not, and the suspicion is never used for decoding.
"""

from __future__ import annotations

import re
from collections import Counter

_WESTERN = (
    "äöüßé",
    "àâæçéèêëîïôœùûüÿ",
    "áéíñóúü",
    "áàâãçéêíóôõúü",
    "àèéìíòóùúçïü",
    "åäöæøé",
    "áéèëïóöü",
    "áðéíóúýþæöø",
    "äöõüšž",
)
_ALPHABETS = {
    "WINDOWS-1252": _WESTERN,
    "WINDOWS-1250": ("áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "ąćęłńóśźż", "čćđšž", "ăâîşţ"),
    "WINDOWS-1254": ("çğıİöşüâîû",),
    "WINDOWS-1257": ("ąčęėįšųūž", "āčēģīķļņšūž"),
    "MACINTOSH": _WESTERN,
    "CP850": _WESTERN,
}
"""The non-ASCII letters of the languages of each code page. Both Python and iconv know these names."""

_PUNCTUATION = (
    "\u2018\u2019\u201c\u201d\u201e\u2013\u2014\u2026\u00a0\u00ad\u00b4«»¡¿°ºª²³µ·•®©™€£¥¢§±½¼÷\u00d7"
)
_IN_WORDS = re.compile(rb"(?<=[A-Za-z])[\x80-\xff]{1,4}|[\x80-\xff]{1,4}(?=[A-Za-z])")
_CAPITAL_IN_WORD = re.compile(r"(?<=[a-z])[À-ÞŠŽŸŒ]")
MISFITS_MAX = 0.02
"""The share of a text's non-ASCII characters that may be foreign to its language, as in names."""


def suspected_code_page(data: bytes) -> str | None:
    """Return a code page that explains ``data`` clearly better than Windows-1252, if there is one."""
    in_words = b"".join(_IN_WORDS.findall(data))
    for page, alphabets in _ALPHABETS.items():
        counts = Counter(in_words.decode(page, "replace"))
        fitting = max(
            sum(counts[char] for char in set(letters + letters.upper() + _PUNCTUATION))
            for letters in alphabets
        )
        misfits = len(in_words) - fitting + len(_CAPITAL_IN_WORD.findall(data.decode(page, "replace")))
        if misfits <= MISFITS_MAX * len(in_words):
            return None if in_words.decode(page, "replace") == in_words.decode("cp1252", "replace") else page
    return None


def sample_word(data: bytes) -> str:
    """Return a word with a non-ASCII letter as Windows-1252 reads it, so that the user can check it."""
    words = re.findall(r"[^\W\d_]{2,30}", data.decode("cp1252", "replace"))
    return max(
        (word for word in words if not word.isascii()),
        key=lambda word: len(word.encode()) - len(word),
        default="",
    )
