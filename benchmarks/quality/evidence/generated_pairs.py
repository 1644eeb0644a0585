"""Generates sentence pairs by swapping the endings -o and -a, as in Italian or Spanish. No speaker has checked them.

Each word is changed as often in one direction as in the other, so knowing how frequent words are gets half of the pairs
right. A few of the changed sentences may still be grammatical.
"""

import re
from collections import defaultdict
from collections.abc import Iterable
from itertools import chain, islice

from gossamer.training.data.evaluation.pairs import Pair

WORDS = range(5, 21)
SENTENCES_PER_FORM = 5
_SWAPPED = {"o": "a", "a": "o"}


def swapped_endings(documents: Iterable[str]) -> list[Pair]:
    sentences = dict.fromkeys(each for text in documents for each in re.split(r"\n|(?<=[.!?]) ", text))
    by_form: dict[str, dict[str, list[Pair]]] = defaultdict(lambda: {"o": [], "a": []})
    for sentence in sentences:
        if len(sentence.split()) in WORDS:
            for word in re.finditer(r"(?<= )([^\W\d_]{3,})([oa])\b", sentence):
                wrong = sentence[: word.end(1)] + _SWAPPED[word[2]] + sentence[word.end() :]
                by_form[word[1]][word[2]].append((sentence, wrong))
    pairs, used = list[Pair](), set[str]()
    for forms in by_form.values():
        unused = ([pair for pair in each if pair[0] not in used] for each in forms.values())
        chosen = list(chain.from_iterable(islice(zip(*unused, strict=False), SENTENCES_PER_FORM)))
        used.update(right for right, _ in chosen)
        pairs += chosen
    return pairs
