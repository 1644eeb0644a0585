"""Tokenizes documents and computes their loss masks.

The loss covers all of a text, the completion after a prompt, and the assistant's messages in a conversation.
It includes the end token, which is omitted if the text was cut. Tokens match what the model sees at
inference: a text starts with the tokenizer's prefix tokens, and a conversation uses the chat template.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import (
    ChatMessage,
    Completion,
    Conversation,
    Document,
    RefusedDocument,
    Text,
    TokenizedDocument,
)
from gossamer.training.models.chat_templates import ChatTemplate, Renderer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.template_process import Rendered

RULES = "2"
"""Version of these rules. Bump it when the same document would yield different tokens."""

CHUNK_CHARS = 32 << 10
"""Text tokenized at a time. Tokenizers need several times the size of their input in memory."""
CHUNKS_AT_ONCE = 256

Tokens = NDArray[np.int32]


class _Marked(NamedTuple):
    text: str
    loss_ranges: Sequence[tuple[int, int]]
    begins: bool
    """True to prepend the tokenizer's prefix tokens. A chat template writes them itself."""
    ends: bool


class ModelEncoder:
    def __init__(self, pretrained: Pretrained) -> None:
        """Raises PretrainedError if the tokenizer or template is unusable."""
        self.tokenizer = pretrained.open_tokenizer()
        self.template = ChatTemplate.of(
            pretrained.extra_files, end=_named_end(pretrained.config, self.tokenizer)
        )
        self._begin = self._tokens_before_text()
        self._end = self._token_after_text()
        added = self.tokenizer.get_added_tokens_decoder().values()
        ends = {token.content for token in added if token.special} | {self._end_text}
        self._renderer = Renderer(self.template, ends=sorted(ends - {""}))
        parts = (RULES, pretrained.tokenizer, self.template.text, dict(self.template.special_tokens))
        self.digest = blake3(json.dumps(parts, sort_keys=True).encode()).digest()

    def close(self) -> None:
        self._renderer.close()

    @functools.cached_property
    def vocabulary(self) -> int:
        return 1 + max(self.tokenizer.get_vocab().values(), default=-1)

    def encode(self, documents: Sequence[Document]) -> list[TokenizedDocument]:
        conversations = [document for document in documents if isinstance(document, Conversation)]
        rendered = iter(self._renderer.render(conversations))
        marked = [_marked(next(rendered) if isinstance(item, Conversation) else item) for item in documents]
        return list(self._encoded(marked))

    def prompt(self, conversation: Conversation) -> list[int]:
        """Return the tokens of ``conversation`` and the generation prompt. Raises DataError if it is rejected."""
        tokens: list[int] = self.tokenizer.encode(
            self._renderer.prompt(conversation), add_special_tokens=False
        ).ids
        return tokens

    def end_of_turn(self) -> tuple[int, ...]:
        """Return the tokens at which generation should stop: those that end a trained answer, then end-of-text."""
        exchange = Conversation((ChatMessage("user", "Hello."), ChatMessage("assistant", "Hi.")))
        try:
            tokens, loss_mask = self.encode([exchange])[0]
        except RefusedDocument:
            return tuple(self._end.tolist())
        added = self.tokenizer.get_added_tokens_decoder()
        taught = [token for token in tokens[loss_mask][-1:].tolist() if token in added]
        return tuple(dict.fromkeys([*taught, *self._end.tolist()]))

    def _encoded(self, texts: Sequence[_Marked]) -> Iterator[TokenizedDocument]:
        chunks = [(text, start, end) for text in texts for start, end in _chunks(text.text)]
        encoded = self._encode_chunks(chunks)
        for text in texts:
            parts = [next(encoded) for _ in _chunks(text.text)]
            if text.begins:
                parts.insert(0, _all(self._begin, in_loss=False))
            if text.ends:
                parts.append(_all(self._end, in_loss=True))
            yield TokenizedDocument(
                np.concatenate([part.tokens for part in parts] or [np.empty(0, np.int32)]),
                np.concatenate([part.loss_mask for part in parts] or [np.empty(0, np.bool_)]),
            )

    def _encode_chunks(self, chunks: Sequence[tuple[_Marked, int, int]]) -> Iterator[TokenizedDocument]:
        for first in range(0, len(chunks), CHUNKS_AT_ONCE):
            batch = chunks[first : first + CHUNKS_AT_ONCE]
            encodings = self.tokenizer.encode_batch(
                [marked.text[start:end] for marked, start, end in batch], add_special_tokens=False
            )
            for (marked, start, _), chunk in zip(batch, encodings, strict=True):
                yield TokenizedDocument(np.array(chunk.ids, np.int32), _loss_mask(marked, start, chunk))

    def _tokens_before_text(self) -> Tokens:
        """Return the tokens that the tokenizer prepends to every text, such as ``<s>``."""
        bare = self.tokenizer.encode("a", add_special_tokens=False).ids
        full = self.tokenizer.encode("a", add_special_tokens=True).ids
        before = next((n for n in range(len(full)) if full[n : n + len(bare)] == bare), 0)
        return np.array(full[:before], np.int32)

    @property
    def _end_text(self) -> str:
        return self.template.special_tokens.get("eos_token", "")

    def _token_after_text(self) -> Tokens:
        number = self.tokenizer.token_to_id(self._end_text)
        return np.array([] if number is None else [number], np.int32)


def _named_end(config: str, tokenizer: Any) -> str | None:
    """Return the text of the config's ``eos_token_id``, or of the first if it lists several."""
    number = json.loads(config).get("eos_token_id")
    if isinstance(number, list):
        number = next(iter(number), None)
    text: str | None = tokenizer.id_to_token(number) if isinstance(number, int) and number >= 0 else None
    return text


def _marked(document: Text | Completion | Rendered) -> _Marked:
    if isinstance(document, Rendered):
        return _Marked(document.text, document.answers, begins=False, ends=False)
    if isinstance(document, Text):
        return _Marked(document.text, [(0, len(document.text))], begins=True, ends=document.ends)
    full = document.prompt + document.completion
    return _Marked(full, [(len(document.prompt), len(full))], begins=True, ends=True)


def _loss_mask(marked: _Marked, start: int, chunk: Any) -> NDArray[np.bool_]:
    if marked.loss_ranges == [(0, len(marked.text))]:
        return np.ones(len(chunk.ids), np.bool_)
    begins, ends = (np.array(chunk.offsets, np.int64).reshape(-1, 2) + start).T
    mask = np.zeros(len(begins), np.bool_)
    for first, last in marked.loss_ranges:
        mask |= (begins < last) & (ends > first)
    return mask


def _all(tokens: Tokens, *, in_loss: bool) -> TokenizedDocument:
    return TokenizedDocument(tokens, np.full(len(tokens), in_loss))


def _chunks(text: str) -> Iterator[tuple[int, int]]:
    """Yield the ranges to tokenize separately. Cuts after line breaks if possible, because tokens rarely span them."""
    start = 0
    while start < len(text):
        end = start + CHUNK_CHARS
        if end < len(text):
            end = text.rfind("\n", start, end) + 1 or end
        yield start, min(end, len(text))
        start = end
