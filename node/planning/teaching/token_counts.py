"""Counts the tokens in a sample of plain text: which rows are worth training, and how well the tokenizer suits it."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Any

COUNTED_EXCERPTS = 8192
"""About a million tokens, which a tokenizer reads in a few seconds."""
OCCURRENCES_MIN = 2
"""A token that the sample has only once may be debris, or a private word."""


@dataclass(frozen=True, slots=True)
class TokenCounts:
    by_id: Counter[int]
    text_bytes: int
    special_ids: frozenset[int]
    """Markers such as the end of a text, which ``model.lora.train_tokens`` is for."""

    @classmethod
    def of(cls, texts: Iterable[str], tokenizer: Any) -> TokenCounts:
        distinct = list(dict.fromkeys(texts))
        encoded = tokenizer.encode_batch_fast(distinct, add_special_tokens=False)
        return cls(
            Counter(chain.from_iterable(each.ids for each in encoded)),
            sum(len(text.encode()) for text in distinct),
            frozenset(
                number for number, token in tokenizer.get_added_tokens_decoder().items() if token.special
            ),
        )

    @property
    def bytes_per_token(self) -> float:
        return self.text_bytes / max(1, self.by_id.total())

    def frequent_ids(self) -> tuple[int, ...]:
        """Return the tokens that recur, including added words, the most frequent first."""
        recurring = (token for token, count in self.by_id.most_common() if count >= OCCURRENCES_MIN)
        return tuple(token for token in recurring if token not in self.special_ids)

    def share_of(self, ids: Iterable[int]) -> float:
        return sum(self.by_id[token] for token in ids) / max(1, self.by_id.total())
