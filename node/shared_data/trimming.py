"""Removes from documents what a run's model never sees, so that it is not shared."""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol, cast

import numpy as np

from gossamer.training.data.documents import (
    ChatMessage,
    Conversation,
    Document,
    Encoder,
    RefusedDocument,
    Text,
    TokenizedDocument,
)
from gossamer.training.data.parsing.record_tally import BROKEN_SHARE
from gossamer.training.data.parsing.record_values import json_text
from gossamer.training.data.read_report import ReadReport, SkipReason
from gossamer.training.models.templates.chat_templates import UnlearnableDocument
from gossamer.training.tokens.long_records import fit_record

REMOVALS_MAX = 64
"""At most this many parts of a conversation are tried."""

_Removal = Callable[[Conversation], Conversation]


class Trimmer(Protocol):
    def trim(self, documents: Sequence[Document], report: ReadReport) -> list[Document]: ...

    def finish(self) -> None:
        """Raise DataError if the data as a whole must be refused."""


class ByteTrimmer:
    """For the built-in GPT, which reads neither names and ids nor the answers that are marked as context."""

    def trim(self, documents: Sequence[Document], report: ReadReport) -> list[Document]:
        return [_as_read_by_gpt(each) if isinstance(each, Conversation) else each for each in documents]

    def finish(self) -> None:
        """It refuses nothing."""


def _as_read_by_gpt(conversation: Conversation) -> Conversation:
    messages = (_without_ids(each._replace(name=None)) for each in conversation.messages if each.train)
    return Conversation(tuple(messages), conversation.tools)


@dataclass
class TokenTrimmer:
    """For a model with a tokenizer. The result is trained as the same sequences as the original."""

    encoder: Encoder
    context: int
    _seen: int = 0
    _refused: int = 0
    _refusal: RefusedDocument | None = None

    def trim(self, documents: Sequence[Document], report: ReadReport) -> list[Document]:
        self._seen += len(documents)
        results = iter(self.encoder.try_encode([each for each in documents if not isinstance(each, Text)]))
        kept: list[tuple[Document, TokenizedDocument | None]] = []
        for document in documents:
            if isinstance(document, Text):
                kept.append((document, None))
            elif isinstance(result := next(results), RefusedDocument):
                self._skip(result, report)
            else:
                report.ignore(result.ignored)
                kept += self._fitting(document, result, report)
        return self._without_ignored(kept)

    def finish(self) -> None:
        if self._refusal and self._refused * BROKEN_SHARE > self._seen:
            raise self._refusal

    def _skip(self, refusal: RefusedDocument, report: ReadReport) -> None:
        if isinstance(refusal, UnlearnableDocument):
            report.skip(refusal.reason)
        else:
            self._refused, self._refusal = self._refused + 1, refusal
            report.skip(SkipReason.REFUSED)

    def _fitting(
        self, document: Document, whole: TokenizedDocument, report: ReadReport
    ) -> list[tuple[Document, TokenizedDocument]]:
        """Return the document or, if splitting it loses some of its messages, its pieces."""
        recorder = _Recorder(self.encoder)
        fitted = fit_record(document, whole, cast(Encoder, recorder), self.context)
        if not fitted.sequences:
            report.skip(SkipReason.TOO_LONG)
            return []
        if not (fitted.is_split and isinstance(document, Conversation)):
            return [(document, whole)]
        used = set(map(id, fitted.sequences))
        pieces = [(piece, tokens) for piece, tokens in recorder.encoded if id(tokens) in used]
        shown = {each._replace(train=True) for piece, _ in pieces for each in piece.messages}
        is_complete = all(each._replace(train=True) in shown for each in document.messages)
        return [(document, whole)] if is_complete else list(pieces)

    def _without_ignored(self, kept: list[tuple[Document, TokenizedDocument | None]]) -> list[Document]:
        """Remove one part after another, and keep each removal that leaves the tokens as they are."""
        documents = [document for document, _ in kept]
        trials = {
            number: (_removals(document), tokens)
            for number, (document, tokens) in enumerate(kept)
            if tokens and isinstance(document, Conversation) and (tokens.ignored or _has_details(document))
        }
        for _ in range(REMOVALS_MAX):
            tried = {
                number: smaller
                for number, (removals, _) in trials.items()
                if (smaller := _next_smaller(cast(Conversation, documents[number]), removals))
            }
            if not tried:
                break
            for number, result in zip(tried, self.encoder.try_encode(list(tried.values())), strict=True):
                if _has_same_tokens(result, trials[number][1]):
                    documents[number] = tried[number]
        return documents


@dataclass
class _Recorder:
    """Notes the pieces that are tried while a conversation is split."""

    encoder: Encoder
    encoded: list[tuple[Conversation, TokenizedDocument]] = field(default_factory=list)

    def try_encode(self, documents: Sequence[Conversation]) -> Sequence[TokenizedDocument | RefusedDocument]:
        results = self.encoder.try_encode(documents)
        pairs = zip(documents, results, strict=True)
        self.encoded += [(each, result) for each, result in pairs if isinstance(result, TokenizedDocument)]
        return results


def _has_details(conversation: Conversation) -> bool:
    """Return whether it has parts that a template may omit without being reported."""
    return any(message.name or message.tool_call_id for message in conversation.messages)


def _removals(conversation: Conversation) -> Iterator[_Removal]:
    yield partial(replace, tools=None)
    changes: list[Callable[[ChatMessage], ChatMessage]] = [
        _without_ids,
        lambda each: each._replace(name=None),
        lambda each: each if each.role == "tool" else each._replace(name=None),
        lambda each: each._replace(reasoning=None),
        lambda each: each if each.train else each._replace(reasoning=None),
        lambda each: each._replace(content="") if each.tool_calls and each.content else each,
        lambda each: each._replace(
            tool_calls=tuple(call._replace(arguments="{}") for call in each.tool_calls)
        ),
    ]
    yield from (partial(_with_messages, change) for change in changes)
    roles = dict.fromkeys(
        each.role for each in conversation.messages if each.role not in ("user", "assistant")
    )
    yield from (partial(_without_role, role) for role in roles)
    yield from (partial(_without_variable, name) for name in _variables(conversation))


def _next_smaller(conversation: Conversation, removals: Iterator[_Removal]) -> Conversation | None:
    return next((smaller for remove in removals if (smaller := remove(conversation)) != conversation), None)


def _with_messages(change: Callable[[ChatMessage], ChatMessage], conversation: Conversation) -> Conversation:
    return replace(conversation, messages=tuple(map(change, conversation.messages)))


def _without_ids(message: ChatMessage) -> ChatMessage:
    calls = tuple(call._replace(id=None) for call in message.tool_calls)
    return message._replace(tool_calls=calls, tool_call_id=None)


def _without_role(role: str, conversation: Conversation) -> Conversation:
    return replace(conversation, messages=tuple(each for each in conversation.messages if each.role != role))


def _variables(conversation: Conversation) -> dict[str, Any]:
    return cast(dict[str, Any], json.loads(conversation.template_kwargs or "{}"))


def _without_variable(name: str, conversation: Conversation) -> Conversation:
    others = {key: value for key, value in _variables(conversation).items() if key != name}
    return replace(conversation, template_kwargs=json_text(others) if others else None)


def _has_same_tokens(result: TokenizedDocument | RefusedDocument, original: TokenizedDocument) -> bool:
    return (
        isinstance(result, TokenizedDocument)
        and len(result.sequences) == len(original.sequences)
        and all(
            np.array_equal(new.tokens, old.tokens) and np.array_equal(new.loss_mask, old.loss_mask)
            for new, old in zip(result.sequences, original.sequences, strict=True)
        )
    )
