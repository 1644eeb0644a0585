"""Documents as the tokens of a model, and which of them it learns.

Owns the rules: of a text all is learned, of a completion what follows the prompt, of a conversation what the assistant
says; and the token that ends each, unless it was cut there. Tokens are those that the model sees when it is used: a
text begins with the token that its tokenizer puts there, and a conversation is what its chat template writes.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import Completion, Conversation, Document, Encoded, Text
from gossamer.training.models.chat_templates import ChatTemplate, Renderer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.template_process import Rendered

RULES = "2"
"""Changes whenever the same document would give other tokens than before."""

PIECE_CHARS = 32 << 10
"""Text that is cut into tokens at once: tokenizers hold all that they are given several times over."""
PIECES_AT_ONCE = 256

Tokens = NDArray[np.int32]


class _Marked(NamedTuple):
    """A text, and the parts of it that are learned, in characters."""

    text: str
    learned: Sequence[tuple[int, int]]
    begins: bool
    """Whether the tokens in front of a text belong to it; a chat template writes them itself."""
    ends: bool
    """The same of the token behind it."""


class ModelEncoder:
    """The tokenizer and the chat template of one model (``training.data.documents.Encoder``)."""

    def __init__(self, pretrained: Pretrained) -> None:
        """Raises PretrainedError for a tokenizer or a template that cannot be used."""
        self.tokenizer = pretrained.open_tokenizer()
        self.template = ChatTemplate.of(pretrained.beside, end=_named_end(pretrained.config, self.tokenizer))
        self._begin = self._tokens_before_text()
        self._end = self._token_after_text()
        added = self.tokenizer.get_added_tokens_decoder().values()
        ends = {token.content for token in added if token.special} | {self._end_text}
        self._renderer = Renderer(self.template, ends=sorted(ends - {""}))
        parts = (RULES, pretrained.tokenizer, self.template.text, dict(self.template.special_tokens))
        self._digest = blake3(json.dumps(parts, sort_keys=True).encode()).digest()

    def close(self) -> None:
        """No more conversations follow."""
        self._renderer.close()

    @property
    def digest(self) -> bytes:
        """BLAKE3 of all that tokens depend on."""
        return self._digest

    @functools.cached_property
    def vocabulary(self) -> int:
        """Tokens are numbers below this."""
        return 1 + max(self.tokenizer.get_vocab().values(), default=-1)

    def encode(self, documents: Sequence[Document]) -> list[Encoded]:
        """The tokens of each document. Raises DataError for a conversation that the chat template refuses."""
        conversations = [document for document in documents if isinstance(document, Conversation)]
        rendered = iter(self._renderer.render(conversations))
        marked = [
            _conversation(next(rendered)) if isinstance(document, Conversation) else _marked(document)
            for document in documents
        ]
        return list(self._encoded(marked))

    def _encoded(self, texts: Sequence[_Marked]) -> Iterator[Encoded]:
        pieces = [(text, start, end) for text in texts for start, end in _pieces(text.text)]
        encoded = self._piecewise(pieces)
        for text in texts:
            parts = [next(encoded) for _ in _pieces(text.text)]
            if text.begins:
                parts.insert(0, _all(self._begin, learned=False))
            if text.ends:
                parts.append(_all(self._end, learned=True))
            yield Encoded(
                np.concatenate([part.tokens for part in parts] or [np.empty(0, np.int32)]),
                np.concatenate([part.learned for part in parts] or [np.empty(0, np.bool_)]),
            )

    def _piecewise(self, pieces: Sequence[tuple[_Marked, int, int]]) -> Iterator[Encoded]:
        for first in range(0, len(pieces), PIECES_AT_ONCE):
            some = pieces[first : first + PIECES_AT_ONCE]
            found = self.tokenizer.encode_batch(
                [marked.text[start:end] for marked, start, end in some], add_special_tokens=False
            )
            for (marked, start, _), piece in zip(some, found, strict=True):
                yield Encoded(np.array(piece.ids, np.int32), _learned(marked, start, piece))

    def _tokens_before_text(self) -> Tokens:
        """What the tokenizer puts in front of every text, such as ``<s>``."""
        bare = self.tokenizer.encode("a", add_special_tokens=False).ids
        whole = self.tokenizer.encode("a", add_special_tokens=True).ids
        before = next((n for n in range(len(whole)) if whole[n : n + len(bare)] == bare), 0)
        return np.array(whole[:before], np.int32)

    @property
    def _end_text(self) -> str:
        return self.template.special_tokens.get("eos_token", "")

    def _token_after_text(self) -> Tokens:
        number = self.tokenizer.token_to_id(self._end_text)
        return np.array([] if number is None else [number], np.int32)


def _named_end(config: str, tokenizer: Any) -> str | None:
    """The token that a config calls the end of a text, by its number; the first of several."""
    number = json.loads(config).get("eos_token_id")
    if isinstance(number, list):
        number = next(iter(number), None)
    text: str | None = tokenizer.id_to_token(number) if isinstance(number, int) and number >= 0 else None
    return text


def _marked(document: Text | Completion) -> _Marked:
    if isinstance(document, Text):
        return _Marked(document.text, [(0, len(document.text))], begins=True, ends=document.ends)
    whole = document.prompt + document.completion
    return _Marked(whole, [(len(document.prompt), len(whole))], begins=True, ends=True)


def _conversation(rendered: Rendered) -> _Marked:
    return _Marked(rendered.text, rendered.answers, begins=False, ends=False)


def _learned(marked: _Marked, start: int, piece: Any) -> NDArray[np.bool_]:
    """Which tokens of a piece, which begins at ``start``, have a character that is learned."""
    if marked.learned == [(0, len(marked.text))]:
        return np.ones(len(piece.ids), np.bool_)
    begins, ends = (np.array(piece.offsets, np.int64).reshape(-1, 2) + start).T
    learned = np.zeros(len(begins), np.bool_)
    for first, last in marked.learned:
        learned |= (begins < last) & (ends > first)
    return learned


def _all(tokens: Tokens, *, learned: bool) -> Encoded:
    return Encoded(tokens, np.full(len(tokens), learned))


def _pieces(text: str) -> Iterator[tuple[int, int]]:
    """Where ``text`` is cut: behind line breaks, where tokens seldom run across, unless a line is too long."""
    start = 0
    while start < len(text):
        end = start + PIECE_CHARS
        if end < len(text):
            end = text.rfind("\n", start, end) + 1 or end
        yield start, min(end, len(text))
        start = end
