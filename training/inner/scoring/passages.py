"""Turns documents into the tokens that are scored, and counts their bytes in a way that no tokenizer affects.

All of a text is scored, after a token that stands for its beginning. Its end is not, because that would only show how
long the model expects a document to be. Of a conversation or a completion, the answers are scored as they are trained.
What a tokenizer loses is counted too, because a model cannot predict it.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple, Protocol

import numpy as np

from gossamer.training.data.documents import (
    Completion,
    Conversation,
    RefusedDocument,
    TokenizedDocument,
    document_bytes,
)
from gossamer.training.tokens.lost_text import lost_characters, unknown_token
from gossamer.training.tokens.tokenization import CHUNKS_AT_ONCE, ModelEncoder

PARTS_MIN, PART_CHARACTERS_MIN = 32, 512
"""A few long texts are divided into about this many parts, whose variation gives the noise of a comparison."""


class Passage(NamedTuple):
    """A tokenized document. It has no sequences and no bytes if the model's chat template refuses it."""

    sequences: tuple[TokenizedDocument, ...]
    sizes: list[int]
    """The bytes of each part."""
    cuts: Sequence[int] = ()
    """For each part after the first, the number of scored tokens before it."""
    lost: str = ""
    """The characters that the tokens do not stand for, in sorted order."""


class PassageEncoder(Protocol):
    def texts(self, texts: Sequence[str]) -> list[Passage]: ...

    def answers(self, documents: Sequence[Conversation | Completion]) -> list[Passage]: ...


class TokenPassages:
    def __init__(self, encoder: ModelEncoder) -> None:
        self._encoder = encoder
        self._tokenizer = tokenizer = encoder.tokenizer
        self._start = encoder.beginning("")
        named = encoder.text_end, encoder.template.special_tokens.get("bos_token", "")
        separators = [each for each in map(tokenizer.token_to_id, named) if each is not None]
        # Without a start token, a text followed the end of another in pretraining.
        self._before_text = self._start or (separators or encoder.beginning("\n") or [0])[:1]

    def texts(self, texts: Sequence[str], uncounted: str = "") -> list[Passage]:
        """The bytes of ``uncounted`` are not part of the text."""
        passages, characters = [], _part_characters(texts)
        for first in range(0, len(texts), CHUNKS_AT_ONCE):
            chunk = list(texts[first : first + CHUNKS_AT_ONCE])
            encodings = self._tokenizer.encode_batch(chunk, add_special_tokens=False)
            losses = lost_characters(self._tokenizer, chunk, [each.ids for each in encodings])
            for text, encoding, lost in zip(chunk, encodings, losses, strict=True):
                edges = _edges(text, characters)
                starts = [start for start, _ in encoding.offsets] if len(edges) > 2 else []
                sequence = _after(self._before_text, encoding.ids)._replace(start_tokens=len(self._start))
                cuts = np.searchsorted(starts, edges[1:-1]).tolist()
                passages.append(Passage((sequence,), _sizes(text, edges, uncounted), cuts, _listed(lost)))
        return passages

    def answers(self, documents: Sequence[Conversation | Completion]) -> list[Passage]:
        try:
            encoded = self._encoder.try_encode(documents)
        finally:
            self._encoder.close()
        return [
            Passage((), [0]) if isinstance(each, RefusedDocument) else self._answered(document, each)
            for document, each in zip(documents, encoded, strict=True)
        ]

    def _answered(self, document: Conversation | Completion, tokens: TokenizedDocument) -> Passage:
        answers = [each.strip() for each in _answers_in(document)]
        ids = [each.ids for each in self._tokenizer.encode_batch(answers, add_special_tokens=False)]
        lost = sum(lost_characters(self._tokenizer, answers, ids), Counter[str]())
        return Passage(tokens.sequences, [_answer_bytes(answers)], lost=_listed(lost))

    def held_out(self, documents: Iterable[TokenizedDocument]) -> list[Passage]:
        """Return the passages of documents that were tokenized for training, of which a run keeps no text.

        The size of what the tokenizer has lost is unknown, so that counts as no text.
        """
        texts, answers = [], []
        for document in documents:
            if (text := self.text_of(document)) is not None:
                texts.append(text)
            else:
                spans = np.split(document.tokens, np.flatnonzero(np.diff(document.loss_mask)) + 1)[1::2]
                size = _answer_bytes(self._tokenizer.decode(span.tolist()) for span in spans)
                answers.append(Passage((document,), [size]))
        return [*self.texts(texts, uncounted=unknown_token(self._tokenizer)), *answers]

    def text_of(self, document: TokenizedDocument) -> str | None:
        """Return None unless ``document`` is plain text."""
        tokens, mask = document.tokens, document.loss_mask
        if not set(tokens[~mask][0 if self._start else 1 :].tolist()) <= set(self._start):
            return None
        ids = (tokens[mask] if self._start else tokens).tolist()
        ids = ids[:-1] if ids[-1] in self._encoder.end_of_text() else ids
        return str(self._tokenizer.decode(ids, skip_special_tokens=False))


class BytePassages:
    """For a byte-level model, which learns all of a record, after a line break."""

    def texts(self, texts: Sequence[str]) -> list[Passage]:
        characters = _part_characters(texts)
        parts = ((text, _sizes(text, _edges(text, characters))) for text in texts)
        return [
            Passage((_after(b"\n", text.encode()),), sizes, np.cumsum(sizes[:-1]).tolist())
            for text, sizes in parts
        ]

    def answers(self, documents: Sequence[Conversation | Completion]) -> list[Passage]:
        return self.texts([document_bytes(each).decode() for each in documents])


def _after(before: Sequence[int], scored: Sequence[int]) -> TokenizedDocument:
    tokens = np.array([*before, *scored], np.int32)
    return TokenizedDocument(tokens, np.arange(len(tokens)) >= len(before))


def _part_characters(texts: Sequence[str]) -> int:
    return max(PART_CHARACTERS_MIN, sum(map(len, texts)) // PARTS_MIN)


def _edges(text: str, characters: int) -> list[int]:
    count = max(1, len(text) // characters)
    return [len(text) * part // count for part in range(count + 1)]


def _sizes(text: str, edges: list[int], uncounted: str = "") -> list[int]:
    return [len(text[start:end].replace(uncounted, "").encode()) for start, end in pairwise(edges)]


def _listed(characters: Counter[str]) -> str:
    return "".join(sorted(characters.elements()))


def _answers_in(document: Conversation | Completion) -> Iterable[str]:
    if isinstance(document, Completion):
        return [document.completion]
    return (
        text
        for message in document.messages
        if message.is_trained
        for text in (message.reasoning, message.content, *(c.name + c.arguments for c in message.tool_calls))
        if text
    )


def _answer_bytes(answers: Iterable[str]) -> int:
    """Templates differ in the spaces around an answer, so those do not count."""
    return max(1, sum(len(each.strip().encode()) for each in answers))
