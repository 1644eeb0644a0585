"""Tokenizes documents and computes their loss masks.

The loss covers all of a text, the completion after a prompt, and the assistant's messages in a conversation.
It includes the end token, which is omitted if the text was cut. Tokens match what the model sees at
inference: a text starts with the tokenizer's prefix tokens, and a conversation uses the chat template.
"""

import functools
import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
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
from gossamer.training.models.pretrained import TEXT_END, Pretrained
from gossamer.training.models.templates.chat_templates import ChatTemplate, Renderer
from gossamer.training.models.templates.conversation_text import ANSWER, CALL, QUESTION, Rendered
from gossamer.training.models.templates.prompt_style import PromptStyle, style_of, trained_template

RULES = "2"
"""Part of the name of every token cache, so changing it discards them all."""
REVISION = "3"
"""Bump it when some documents get other tokens. Existing caches are then rebuilt."""

CHUNK_CHARS = 32 << 10
"""Text tokenized at a time. Tokenizers need several times the size of their input in memory."""
CHUNKS_AT_ONCE = 256
CONVERSATION_CHUNK_CHARS = 1 << 20
"""A cut can change the tokens next to it, so conversations are cut only if they exceed any model's context."""

Tokens = NDArray[np.int32]
_NO_TOKENS = np.empty(0, np.int32)


class _Marked(NamedTuple):
    text: str
    loss_ranges: Sequence[tuple[int, int]]
    begins: bool
    """True to prepend the tokenizer's prefix tokens. A chat template writes them itself."""
    end: Tokens
    chunk_chars: int = CHUNK_CHARS


class ModelEncoder:
    def __init__(self, pretrained: Pretrained, *, plain_completions: bool = False) -> None:
        """Raises PretrainedError if the tokenizer or template is unusable.

        If the model has its own chat template, a prompt and its completion become a user's and an assistant's
        turn, unless ``plain_completions`` is set or the prompt is already formatted.
        """
        self.tokenizer = pretrained.open_tokenizer()
        self.template = ChatTemplate.of(
            pretrained.extra_files, end=_named_end(pretrained.config, self.tokenizer)
        )
        self._plain_completions = plain_completions
        self._added = self.tokenizer.get_added_tokens_decoder()
        self._begin = self._tokens_before_text()
        self.text_end = self.template.special_tokens.get(TEXT_END, self._end_text)
        """The token after a plain text. Answers and completions end in the tokenizer's own end token."""
        self._end, self._after_text = self._ids_of(self._end_text), self._ids_of(self.text_end)
        begin = self._begin[-1:].tolist() or [
            self.tokenizer.token_to_id(self.template.special_tokens.get("bos_token", ""))
        ]
        self._begin_text, self._single_end_text = (
            self._added_text(ids) for ids in (begin, self._end.tolist())
        )
        ends = {token.content for token in self._added.values() if token.special} | {self._end_text}
        added = sorted(token.content for token in self._added.values())
        self._renderer = Renderer(self.template, ends=sorted(ends - {""}), added=added)
        parts: list[object] = [
            RULES,
            pretrained.tokenizer,
            self.template.text,
            dict(self.template.special_tokens),
        ]
        parts += ["plain completions"] * (plain_completions and self.template.is_own)
        self.digest = blake3(json.dumps(parts, sort_keys=True).encode()).digest()
        self.revision = blake3(json.dumps([REVISION, self.template.tool_text]).encode()).hexdigest(8)

    def close(self) -> None:
        self._renderer.close()

    @functools.cached_property
    def vocabulary(self) -> int:
        return 1 + max(self.tokenizer.get_vocab().values(), default=-1)

    def encode(self, documents: Sequence[Document]) -> list[TokenizedDocument]:
        """Tokenize each document. Raises RefusedDocument if one of them cannot be trained on."""
        results = []
        for result in self.try_encode(documents):
            if isinstance(result, RefusedDocument):
                raise result
            results.append(result)
        return results

    def try_encode(self, documents: Sequence[Document]) -> list[TokenizedDocument | RefusedDocument]:
        documents = [self._as_turns(document) for document in documents]
        rendered = iter(self._renderer.render([item for item in documents if isinstance(item, Conversation)]))
        items = [next(rendered) if isinstance(item, Conversation) else item for item in documents]
        encoded = self._encoded(
            [text for item in items if not isinstance(item, RefusedDocument) for text in self._marked(item)]
        )
        results: list[TokenizedDocument | RefusedDocument] = []
        for item in items:
            if isinstance(item, Rendered):
                *earlier, whole = (next(encoded) for _ in item.samples)
                results.append(
                    TokenizedDocument(
                        whole.tokens,
                        whole.loss_mask,
                        tuple(earlier),
                        tuple(item.ignored),
                        is_chat=True,
                    )
                )
            elif isinstance(item, RefusedDocument):
                results.append(item)
            else:
                is_chat = isinstance(item, Completion) and self._is_formatted(item.prompt)
                start_tokens = len(self._begin) if isinstance(item, Text) else 0
                results.append(next(encoded)._replace(is_chat=is_chat, start_tokens=start_tokens))
        return results

    def style_of(self, documents: Iterable[list[int]]) -> PromptStyle | None:
        """Return how the answers begin in most of these tokenized ``documents``."""
        texts = (self.tokenizer.decode(tokens, skip_special_tokens=False) for tokens in documents)
        return style_of(self.template.text, self._renderer.probe, texts)

    def ask_in(self, style: PromptStyle | None) -> None:
        """Change ``template``, so that its prompts are those of a model that was trained in ``style``."""

        def tokenize(text: str) -> list[int]:
            return list(self.tokenizer.encode(text, add_special_tokens=False).ids)

        if style is not None:
            text = trained_template(self.template.text, self._renderer.probe, tokenize, style)
            self.template = replace(self.template, text=text)
            self._renderer.use(self.template)

    def prompt(self, conversation: Conversation) -> list[int]:
        """Return the tokens of ``conversation`` and the generation prompt. Raises DataError if it is rejected."""
        tokens: list[int] = self.tokenizer.encode(
            self.prompt_text(conversation), add_special_tokens=False
        ).ids
        return tokens

    def beginning(self, text: str) -> list[int]:
        """Return the tokens with which a document that begins with ``text`` is trained."""
        return [*self._begin.tolist(), *self.tokenizer.encode(text, add_special_tokens=False).ids]

    def prompt_text(self, conversation: Conversation) -> str:
        """Return the text that ``prompt`` tokenizes."""
        text = self._renderer.prompt(conversation)
        return text[self._extra_begin(text) :]

    def end_of_turn(self) -> tuple[int, ...]:
        """Return the tokens to stop generating at: the ends of a trained answer and tool call, then end-of-text."""
        answer: list[int]
        call: list[int]
        answer, call = (
            [] if isinstance(result, RefusedDocument) else result.tokens[result.loss_mask].tolist()
            for result in self.try_encode([Conversation((QUESTION, last)) for last in (ANSWER, CALL)])
        )
        end = self._end.tolist()
        after_answer = [
            token
            for token in answer
            if token in end or (token in self._added and self._added[token].content.strip())
        ]
        after_call = [token for token in call[-1:] if token in self._added and self._added[token].special]
        return tuple(dict.fromkeys([*after_answer[-1:], *after_call, *self.end_of_text()]))

    def end_of_text(self) -> tuple[int, ...]:
        """Return the tokens that end a completion and a plain text."""
        return tuple(dict.fromkeys([*self._end.tolist(), *self._after_text.tolist()]))

    def _as_turns(self, document: Document) -> Document:
        if not isinstance(document, Completion) or not self.template.is_own:
            return document
        if self._plain_completions or self._is_formatted(document.prompt):
            return document
        return Conversation(
            (ChatMessage("user", document.prompt), ChatMessage("assistant", document.completion))
        )

    def _is_formatted(self, prompt: str) -> bool:
        """Return whether the user has already applied the model's own chat template to ``prompt``."""
        if not self.template.is_own:
            return False
        tokens, ending = self._template_markers
        return any(token in prompt for token in tokens) or (bool(ending) and prompt.rstrip().endswith(ending))

    @functools.cached_property
    def _template_markers(self) -> tuple[list[str], str]:
        """The start and end tokens and the special tokens around a question, and the template's text after it.

        The text identifies templates without special tokens, such as Llama 2's ``[/INST]``.
        """
        added = [token for token in self._added.values() if token.content.strip()]
        try:
            text = self._renderer.prompt(Conversation((QUESTION,)))
        except RefusedDocument:
            return [token.content for token in added if token.special], ""
        before, _, after = text.partition(QUESTION.content or "")
        # Some role markers are not flagged as special. Neither is <think>, which an unformatted prompt may mention.
        tokens = [token.content for token in added if token.content in (text if token.special else before)]
        return [*tokens, *filter(None, (self._begin_text, self._single_end_text))], after.strip()

    def _marked(self, document: Text | Completion | Rendered) -> Iterator[_Marked]:
        if isinstance(document, Rendered):
            for sample in document.samples:
                extra = self._extra_begin(sample.text)
                answers = [(start - extra, end - extra) for start, end in sample.answers]
                yield _Marked(sample.text[extra:], answers, False, _NO_TOKENS, CONVERSATION_CHUNK_CHARS)
            return
        if isinstance(document, Text):
            prompt, text, end_tokens = "", document.text, self._after_text if document.ends else _NO_TOKENS
        else:
            prompt, text, end_tokens = document.prompt, document.prompt + document.completion, self._end
        # Text that was formatted with a chat template beforehand already has its start and end tokens.
        has_begin = bool(self._begin_text) and text.startswith(self._begin_text)
        ends = tuple(filter(None, (self._single_end_text, self._added_text(end_tokens.tolist()))))
        has_end = text.rstrip().endswith(ends, len(prompt))
        yield _Marked(text, [(len(prompt), len(text))], not has_begin, _NO_TOKENS if has_end else end_tokens)

    def _extra_begin(self, text: str) -> int:
        """Return the length of the start token if ``text`` begins with two, and otherwise 0."""
        return len(self._begin_text) * text.startswith(2 * self._begin_text)

    def _added_text(self, tokens: list[int]) -> str:
        """Return the text of the first of ``tokens``, unless it is an ordinary token that any text might contain."""
        return next((self._added[token].content for token in tokens[:1] if token in self._added), "")

    def _encoded(self, texts: Sequence[_Marked]) -> Iterator[TokenizedDocument]:
        ranges = [list(_chunks(text.text, text.chunk_chars)) for text in texts]
        encoded = self._encode_chunks(
            [(text, *chunk) for text, chunks in zip(texts, ranges, strict=True) for chunk in chunks]
        )
        for text, chunks in zip(texts, ranges, strict=True):
            parts = [next(encoded) for _ in chunks]
            if text.begins:
                parts.insert(0, _all(self._begin, in_loss=False))
            if len(text.end):
                parts.append(_all(text.end, in_loss=True))
            yield (
                parts[0]
                if len(parts) == 1
                else TokenizedDocument(
                    np.concatenate([part.tokens for part in parts] or [np.empty(0, np.int32)]),
                    np.concatenate([part.loss_mask for part in parts] or [np.empty(0, np.bool_)]),
                )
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

    def _ids_of(self, token: str) -> Tokens:
        number = self.tokenizer.token_to_id(token)
        return np.array([] if number is None else [number], np.int32)


def _named_end(config: str, tokenizer: Any) -> str | None:
    """Return the text of the config's ``eos_token_id``, or of the first if it lists several."""
    number = json.loads(config).get("eos_token_id")
    if isinstance(number, list):
        number = next(iter(number), None)
    text: str | None = tokenizer.id_to_token(number) if isinstance(number, int) and number >= 0 else None
    return text


def _loss_mask(marked: _Marked, start: int, chunk: Any) -> NDArray[np.bool_]:
    """Select the tokens of ``chunk`` that overlap a loss range. The chunk begins at character ``start``."""
    if marked.loss_ranges == [(0, len(marked.text))]:
        return np.ones(len(chunk), np.bool_)
    # Bisecting is several times as fast as converting all offsets to Python objects.
    tokens, mask = range(len(chunk)), np.zeros(len(chunk), np.bool_)
    for first, last in marked.loss_ranges:
        low = bisect_right(tokens, first - start, key=lambda token: chunk.token_to_chars(token)[1])
        high = bisect_left(tokens, last - start, low, key=lambda token: chunk.token_to_chars(token)[0])
        mask[low:high] = True
    return mask


def _all(tokens: Tokens, *, in_loss: bool) -> TokenizedDocument:
    return TokenizedDocument(tokens, np.full(len(tokens), in_loss))


def _chunks(text: str, size: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges to tokenize separately. Cuts after line breaks if possible, because tokens rarely span them."""
    start = 0
    while start < len(text):
        end = start + size
        if end < len(text):
            end = text.rfind("\n", start, end) + 1 or end
        yield start, min(end, len(text))
        start = end
