"""Finds the language that a run teaches, and the answers that are written in it. py3langid recognizes them."""

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import islice
from typing import NamedTuple

import babel.core
import py3langid

from gossamer.training.chat.taught_questions import TEXTS_SEARCHED

PASSAGE_CHARACTERS, PASSAGES_OF_TEXT, SAMPLE_CHARACTERS_MIN = 400, 8, 1000
CLEAR_SHARE = 2 / 3
_ENGLISH, _NO_LANGUAGE = "en", "zxx"


class Language(NamedTuple):
    code: str

    @classmethod
    def of(cls, texts: Iterable[str], named: Collection[str] = ()) -> Language | None:
        """Return None unless ``texts`` are clearly in one language, which is not English and is among any ``named``.

        The library takes a language that it lacks for a relative, so it must know all that are named.
        """
        starts = range(0, PASSAGES_OF_TEXT * PASSAGE_CHARACTERS, PASSAGE_CHARACTERS)
        passages = [t[at : at + PASSAGE_CHARACTERS] for t in islice(texts, TEXTS_SEARCHED) for at in starts]
        if (total := sum(map(len, passages))) < SAMPLE_CHARACTERS_MIN:
            return None
        sizes, codes = Counter[str](), {*map(_shortest, named)}
        for passage in passages:
            sizes[_code_of(passage)] += len(passage)
        ((code, size),) = sizes.most_common(1)
        is_named = not codes or {code} <= codes <= {_shortest(each) for each, _ in py3langid.rank("")}
        is_clear = size >= CLEAR_SHARE * total and code not in (_ENGLISH, _NO_LANGUAGE)
        return cls(code) if is_clear and is_named else None

    @property
    def name(self) -> str:
        return str(babel.core.Locale(_ENGLISH).languages.get(self.code, self.code))

    def has(self, text: str) -> bool:
        return _code_of(text) == self.code


def _code_of(text: str) -> str:
    return _shortest(py3langid.classify(text)[0]) if any(map(str.isalpha, text)) else _NO_LANGUAGE


def _shortest(code: str) -> str:
    """ISO 639 has several codes for a language, such as sw, swa and swh. The library's Norwegian is Bokmål."""
    code = babel.core.get_global("language_aliases").get(code, code).partition("_")[0]
    return "no" if code == "nb" else code
