"""Finds the characters that a tokenizer drops, or replaces with its unknown token."""

import unicodedata
from collections import Counter
from collections.abc import Sequence
from typing import Any


def lost_characters(tokenizer: Any, texts: Sequence[str], ids: Sequence[list[int]]) -> list[Counter[str]]:
    """Return for each of ``texts`` what its tokens in ``ids`` do not give back."""
    unknown = unknown_token(tokenizer)

    def lost_in(text: str, decoded: str) -> Counter[str]:
        if decoded == text:
            return Counter()
        return characters_of(text.replace(unknown, "")) - characters_of(decoded.replace(unknown, ""))

    return list(map(lost_in, texts, tokenizer.decode_batch(ids, skip_special_tokens=False), strict=True))


def unknown_token(tokenizer: Any) -> str:
    """Return an empty string if there is none. A Unigram model does not name its own."""
    usual = "<unk>" if tokenizer.token_to_id("<unk>") is not None else ""
    return getattr(tokenizer.model, "unk_token", None) or usual


def characters_of(text: str) -> Counter[str]:
    """Tokenizers may normalize text and change its spaces, which loses nothing."""
    return Counter(unicodedata.normalize("NFKC", text).replace(" ", ""))
