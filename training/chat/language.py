"""Recognizes the language of a sample by its sequences of letters, so it needs no list of languages. No I/O.

It tells that language from English and from unrelated ones, but may accept a close relative.
"""

import math
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterable

from gossamer.training.data.general_text import general_passages

ORDER = 3
SAMPLE_CHARACTERS_MIN, SAMPLE_CHARACTERS_MAX = 1000, 1 << 15
UNSEEN_CHARACTERS = 1 << 14
SURPRISE_MAX = 1.3
"""A text in the language needs at most this many times the bits per letter of an unseen part of the sample."""
ENGLISH_BITS_MAX = 3.6
"""By the letters of the general text, English needs about 3 bits each, and other languages over 4."""


class Letters:
    """Predicts a letter from those before it, with Witten-Bell smoothing."""

    def __init__(self, text: str) -> None:
        self._next: dict[str, Counter[str]] = defaultdict(Counter)
        for at, letter in enumerate(text):
            for length in range(min(ORDER, at + 1)):
                self._next[text[at - length : at]][letter] += 1
        self._totals = {before: counts.total() for before, counts in self._next.items()}

    def bits(self, text: str) -> float:
        """Return the mean bits per character."""
        return -sum(math.log2(self._chance(text, at)) for at in range(len(text))) / len(text)

    def _chance(self, text: str, at: int) -> float:
        chance = 1 / UNSEEN_CHARACTERS
        for length in range(min(ORDER, at + 1)):
            if counts := self._next.get(before := text[at - length : at]):
                chance = (counts[text[at]] + len(counts) * chance) / (self._totals[before] + len(counts))
        return chance


class Language:
    def __init__(self, own: Letters, english: Letters, bits_max: float) -> None:
        self._own, self._english, self._bits_max = own, english, bits_max

    @classmethod
    def of(cls, texts: Iterable[str]) -> Language | None:
        """Return None if ``texts`` are in English, or too short to learn from."""
        sample = ""
        for text in texts:
            if len(sample := sample + _words(text[: SAMPLE_CHARACTERS_MAX // 8])) >= SAMPLE_CHARACTERS_MAX:
                break
        if len(sample) < SAMPLE_CHARACTERS_MIN:
            return None
        english, cut = Letters(_words(" ".join(general_passages()))), len(sample) * 4 // 5
        if english.bits(sample) < ENGLISH_BITS_MAX:
            return None
        return cls(Letters(sample), english, SURPRISE_MAX * Letters(sample[:cut]).bits(sample[cut:]))

    def has(self, text: str) -> bool:
        words = _words(text)
        return not words.isspace() and self._own.bits(words) < min(self._bits_max, self._english.bits(words))


def _words(text: str) -> str:
    """Keep only letters and their marks, in one case and normal form."""
    folded = unicodedata.normalize("NFKC", text).casefold()
    return " ".join("".join(c if unicodedata.category(c)[0] in "LM" else " " for c in folded).split()) + " "
