"""Finds the script in which a text is written. No I/O."""

import re
import unicodedata
from collections import Counter, defaultdict
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MainScript:
    name: str
    """The first word of its letters' Unicode names, such as ``TAMIL``."""
    words: str
    """All words of the text that are written in it, each after a space."""
    letters: int

    @classmethod
    def of(cls, text: str) -> MainScript | None:
        """Return None for a text without letters."""
        alphabets: dict[str, Counter[str]] = defaultdict(Counter)
        for character, count in Counter(text).items():
            if unicodedata.category(character)[0] in "LM":
                alphabets[unicodedata.name(character, "").partition(" ")[0]][character] = count
        if not alphabets:
            return None
        name, alphabet = max(alphabets.items(), key=lambda each: each[1].total())
        words = re.findall(f"[{''.join(alphabet)}]+", text)
        return cls(name, "".join(f" {word}" for word in words), alphabet.total())
