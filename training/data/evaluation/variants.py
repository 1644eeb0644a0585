"""Decides whether two cells are a right sentence and a wrong variant of it, and what is scored of them. No I/O."""

import re
import unicodedata
from collections import Counter
from itertools import takewhile
from operator import eq

type Pair = tuple[str, str]
"""The right sentence, then the wrong one."""

SHARED_MIN = 0.4
"""Variants share at least this much of their text. Unrelated sentences of one language seldom do."""
_ASTERISKS = "*\N{ASTERISK OPERATOR}\N{FULLWIDTH ASTERISK}"
_JUDGMENT = re.compile(rf"(?:\(?[{_ASTERISKS}?#%✓✔✅✗✘❌]\)? ?)*")
_STRAIGHT = str.maketrans("‘’“”", "''\"\"")
_NO_TEXT = re.compile("[\x00-\x08\x0e-\x1b\x7f\ud800-\udfff]")
_SENTENCE_END = re.compile(r"[.!?…;։۔؟।॥።፧။។。！？]['\"’”»«“」』) ]*\Z")


class NoPair(Exception):
    """The message says what the row has instead."""


def pair_of(right: object, wrong: object) -> Pair:
    """Return the sentences without the marks of a judgment. Raises NoPair."""
    if not (isinstance(right, str) and isinstance(wrong, str) and right.strip() and wrong.strip()):
        raise NoPair("a sentence is missing")
    if _NO_TEXT.search(right + wrong):
        raise NoPair("a sentence has control codes or is not valid text")
    if is_starred(right) and not is_starred(wrong):
        raise NoPair("an asterisk marks the right sentence as wrong")
    pair = unmarked(right, wrong)
    if pair[0] == pair[1]:
        raise NoPair("both sentences are the same")
    if not are_variants(*pair):
        raise NoPair("the two cells are not variants of one sentence")
    return pair


def is_starred(sentence: str) -> bool:
    return sentence.lstrip().startswith(tuple(_ASTERISKS))


def is_sentence(cell: str) -> bool:
    """Return whether ``cell`` ends like a sentence, which a column's name does not."""
    return bool(_SENTENCE_END.search(cell.strip()[-16:]))


def unmarked(right: str, wrong: str) -> Pair:
    """Any model finds a sentence with a mark less likely. Signs that both sentences have belong to their text.

    Neither may a pair be decided by a program that has curled the quotation marks of only one sentence.
    """
    pair = [_tidy(right), _tidy(wrong)]
    marks = [match[0] for match in map(_JUDGMENT.match, pair) if match]
    if marks[0] != marks[1]:
        pair = [each.removeprefix(mark) for each, mark in zip(pair, marks, strict=True)]
    if len({sum(map(each.count, _ASTERISKS)) for each in pair}) > 1:
        pair = [_tidy(re.sub(rf"\([{_ASTERISKS}]\)|[{_ASTERISKS}]", "", each)) for each in pair]
    right, wrong = (each.translate(_STRAIGHT) for each in pair)
    curled = [sum(ord(sign) in _STRAIGHT for sign in each) for each in pair]
    is_mixed = (
        curled[0] != curled[1] and len({each.count("'") + each.count('"') for each in (right, wrong)}) == 1
    )
    return (right, wrong) if is_mixed and right != wrong else (pair[0], pair[1])


def are_variants(one: str, other: str) -> bool:
    """Return whether one part was replaced, or the same parts were inflected or put in another order."""
    one, other = one.casefold(), other.casefold()
    if not (any(map(str.isalpha, one)) and any(map(str.isalpha, other))):
        return False
    ends = _same_start(one, other) + _same_start(one[::-1], other[::-1])
    if 2 * min(ends, len(one), len(other)) >= SHARED_MIN * (len(one) + len(other)):
        return True
    first, second = _triples(one), _triples(other)
    is_similar = 2 * (first & second).total() >= SHARED_MIN * (first.total() + second.total())
    return is_similar or Counter(one) == Counter(other)


def _same_start(one: str, other: str) -> int:
    return sum(takewhile(bool, map(eq, one, other, strict=False)))


def _triples(sentence: str) -> Counter[str]:
    text = f" {sentence} "
    return Counter(text[at : at + 3] for at in range(len(sentence)))


def _tidy(sentence: str) -> str:
    return " ".join(unicodedata.normalize("NFC", sentence).split()).strip(" \ufeff\u200b")
