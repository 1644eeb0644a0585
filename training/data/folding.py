"""The form in which texts are compared, so that a copy is found however it was typed. No I/O."""

import re
import unicodedata

import numpy as np
from numpy.typing import NDArray

_IGNORED_ASCII = b" \t\r\v\f'\"`-"
_IGNORED = re.compile(
    "["
    "\u00ab\u00b4\u00bb\u02b9-\u02bf\u05f3\u05f4\u2018-\u201f\u2032\u2033\u2039\u203a\u300c-\u300f"  # Quotes.
    "\u05be\u0640\u2010-\u2015\u2212"  # Dashes.
    "\u00ad\u061c\u200b-\u200f\u202a-\u202e\u2060-\u2069\ufe0e\ufe0f\ufeff"  # Invisible ones.
    "]"
)
_STAND_INS = {"\u015f": "\u0219", "\u0163": "\u021b", "\u064a": "\u06cc", "\u0643": "\u06a9"}
"""Many keyboards have other letters in place of these Romanian and Persian ones."""


def folded(text: str) -> bytes:
    """Return ``text`` in one Unicode normal form and letter case, without spaces, quotation marks and dashes.

    Line breaks stay.
    """
    if not text.isascii():
        text = unicodedata.normalize("NFKC", _IGNORED.sub("", text)).casefold()
        for stand_in, letter in _STAND_INS.items():
            text = text.replace(stand_in, letter)
    return text.encode().lower().translate(None, _IGNORED_ASCII)


def on_one_line(text: str) -> bytes:
    """Like ``folded``, without line breaks."""
    return folded(text).replace(b"\n", b"")


def origins(text: str) -> NDArray[np.int64]:
    """Return for each byte of ``on_one_line(text)`` the byte of ``text`` at which its letter begins."""
    marks = re.escape("".join(filter(_joins_previous, set(text))))
    letters = re.findall(f".[{marks}]*" if marks else ".", text, re.DOTALL)
    sizes = {each: (len(each.encode()), len(on_one_line(each))) for each in set(letters)}
    typed, compared = np.array([*map(sizes.get, letters)], np.int64).reshape(-1, 2).T
    return np.repeat(np.cumsum(typed) - typed, compared)


def _joins_previous(character: str) -> bool:
    """Normalization joins combining marks and the later parts of a Korean syllable to what precedes them."""
    first = unicodedata.normalize("NFKD", character)[0]
    is_part = unicodedata.category(first).startswith("M") or "\u1160" <= first <= "\u11ff"
    return is_part or bool(_IGNORED.match(character))
