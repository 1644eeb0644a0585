"""Finds things to say to a model in the language that it is taught, from the held-out text. No I/O."""

import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice, zip_longest

TEXTS_SEARCHED = 256
_ENDS, _QUESTION_MARKS = r".!?。！？؟।።፧\n", "?？؟፧"
_SENTENCE = re.compile(rf"(?:\A|(?<=[{_ENDS}]))[^{_ENDS}]{{12,120}}(?:[{_ENDS}]|\Z)")
_PHRASE = re.compile(r"[^\n]{12,60}")


def questions_in(text: str) -> Iterator[str]:
    return (each for each in _found(_SENTENCE, text) if each[-1] in _QUESTION_MARKS)


def messages_in(texts: Iterable[str]) -> Iterator[str]:
    """Yield questions, then other sentences, from one text after another. A script without full stops gives phrases."""
    texts = list(islice(texts, TEXTS_SEARCHED))
    for find in (questions_in, lambda text: _found(_SENTENCE, text), lambda text: _found(_PHRASE, text)):
        yield from filter(None, chain.from_iterable(zip_longest(*map(find, texts))))


def _found(pattern: re.Pattern[str], text: str) -> Iterator[str]:
    matches = (" ".join(each[0].split()) for each in pattern.finditer(text))
    return (each for each in matches if 2 * sum(map(str.isalpha, each)) > len(each))
