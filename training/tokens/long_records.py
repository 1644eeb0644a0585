"""Fits records into the context without separating an answer from its question.

A long conversation is split into shorter ones, each of which goes through the chat template by itself. Each begins
with a question, keeps the tools and the system messages before it, and ends with an answer. An answer that does not
fit together with those is left out. Plain text can be cut anywhere, and only needs its start tokens again.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np

from gossamer.common.formatting import pluralize
from gossamer.training.data.documents import (
    ChatMessage,
    Conversation,
    DataError,
    Document,
    Encoder,
    RefusedDocument,
    Text,
    TokenizedDocument,
)
from gossamer.training.models.templates.conversation_text import SYSTEM_ROLES


class Fitted(NamedTuple):
    sequences: tuple[TokenizedDocument, ...]
    """Empty if the record is left out."""
    is_split: bool = False
    lost_answers: int = 0
    """The answers of a split conversation that are in none of its sequences."""


class LongRecords(msgspec.Struct):
    """Counts the records that are longer than the context."""

    split: int = 0
    incomplete: int = 0
    """Those of the split conversations that lose an answer."""
    left_out: int = 0
    longest: int = 0
    """The tokens of the longest record, before it was split."""

    def add(self, whole: TokenizedDocument, fitted: Fitted, count: int = 1) -> None:
        self.split += count * fitted.is_split
        self.incomplete += count * bool(fitted.lost_answers)
        self.left_out += count * (not fitted.sequences)
        self.longest = max(self.longest, whole.length)

    def describe(self, context: int) -> str:
        """Return what happens to these records, or an empty string if there are none."""
        if not (count := self.split + self.left_out):
            return ""
        losses = f" ({self.incomplete:,} losing answers that do not fit)" if self.incomplete else ""
        return (
            f"{pluralize(count, 'record')} longer than the context of {context:,} tokens:"
            f" {self.split:,} split between turns{losses}, {self.left_out:,} left out"
        )


def describe_cut_texts(count: int) -> str:
    return f"{pluralize(count, 'plain text')} longer than the context, cut into several sequences"


def remedy(longest: int) -> str:
    return (
        "shorten the records, or start a run with a longer context if the model supports it:"
        f" gossamer train new longer.toml --model MODEL --data PATH --context {longest}"
    )


def nothing_fits(context: int, fix: str) -> DataError:
    return DataError(
        f"every training record is longer than the context of {context:,} tokens",
        why="an answer is only trained whole, together with its question and system message",
        fix=fix,
    )


def fit_record(document: Document, whole: TokenizedDocument, encoder: Encoder, context: int | None) -> Fitted:
    """Return the sequences that train ``document``, whose tokens are ``whole``. A ``context`` of None sets no limit."""
    if context is None or isinstance(document, Text) or whole.length <= context:
        return Fitted(whole.sequences)
    if not isinstance(document, Conversation):
        return Fitted(())
    return _Splitter(document, encoder, context).split()


def with_repeated_start(text: TokenizedDocument, context: int | None) -> TokenizedDocument:
    """Repeat a text's start tokens at every multiple of ``context``, so that each sequence begins as a prompt does."""
    count = text.start_tokens
    if context is None or not 0 < count < context < len(text.tokens):
        return text
    cuts = np.arange(context, len(text.tokens), context - count)
    places = np.repeat(cuts, count)
    return text._replace(
        tokens=np.insert(text.tokens, places, np.tile(text.tokens[:count], len(cuts))),
        loss_mask=np.insert(text.loss_mask, places, False),
    )


class _Splitter:
    def __init__(self, conversation: Conversation, encoder: Encoder, context: int) -> None:
        self._conversation = conversation
        self._encoder = encoder
        self._context = context
        messages = conversation.messages
        self._questions = [0, *_later_questions(messages)]
        self._answers = [n for n, m in enumerate(messages) if m.is_trained and (m.content or m.tool_calls)]
        self._system = [n for n, m in enumerate(messages) if m.role in SYSTEM_ROLES]

    def split(self) -> Fitted:
        """Give each piece as many answers as fit, and fill the rest of it with the preceding turns as context."""
        sequences: list[TokenizedDocument] = []
        answers, lost = self._answers, 0
        while answers:
            asked = bisect_right(self._questions, answers[0])
            start, *earlier = reversed(self._questions[:asked])
            count, piece = _last_fitting(answers, partial(self._piece, start, answers[0]))
            if piece is None:  # Further answers to this question would need even more room.
                is_last = asked == len(self._questions)
                count = len(answers) if is_last else bisect_left(answers, self._questions[asked])
                lost += count
            else:
                extend = partial(self._piece, first=answers[0], last=answers[count - 1])
                sequences += (_last_fitting(earlier, extend)[1] or piece).sequences
            answers = answers[count:]
        return Fitted(tuple(sequences), True, lost) if sequences else Fitted(())

    def _piece(self, start: int, first: int, last: int) -> TokenizedDocument | None:
        """Tokenize the messages ``start`` to ``last``, trained from ``first`` on. Return None unless they fit."""
        messages = self._conversation.messages
        kept = (
            *(messages[number] for number in self._system if number < start),
            *(message._replace(train=message.role != "assistant") for message in messages[start:first]),
            *messages[first : last + 1],
        )
        [piece] = self._encoder.try_encode([replace(self._conversation, messages=kept)])
        return None if isinstance(piece, RefusedDocument) or piece.length > self._context else piece


def _later_questions(messages: Sequence[ChatMessage]) -> Iterator[int]:
    """Yield the positions of the questions that follow an answer. A tool call and its result are never separated."""
    roles = {message.role for message in messages} - {"assistant", "tool"}
    asking = {"user"} if "user" in roles else roles
    is_answered = False
    for number, message in enumerate(messages):
        if message.role in SYSTEM_ROLES:
            continue
        if is_answered and message.role in asking:
            yield number
        is_answered = message.role == "assistant" and not message.tool_calls


def _last_fitting(
    candidates: Sequence[int], piece_of: Callable[[int], TokenizedDocument | None]
) -> tuple[int, TokenizedDocument | None]:
    """Return how many of the ever longer ``candidates`` fit, and the piece of the last one that does.

    The search is exponential, so that its cost depends on the context and not on the conversation's length.
    """
    low, high, best = 0, len(candidates), None
    while low < high:
        count = min(2 * low + 1, (low + high + 1) // 2)
        if (piece := piece_of(candidates[count - 1])) is None:
            high = count - 1
        else:
            low, best = count, piece
    return low, best
