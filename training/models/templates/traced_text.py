"""Finds out where a chat template writes each field of each message.

The conversation is rendered with a unique marker at the end of every field. Removing the markers must give the
real text, so their offsets are exact whatever the messages say. A marker that is missing belongs to a field that
the template ignores. Searching for a field's text instead could find the same words in another message.
"""

import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from gossamer.training.data.documents import ChatMessage

THINK_START, THINK_END = "<think>", "</think>"

type Messages = Sequence[ChatMessage]
type Render = Callable[[Messages, bool], str]
"""Renders messages, followed by the generation prompt if the second argument is true."""


class Field(NamedTuple):
    message: int
    kind: Literal["reasoning", "inline reasoning", "content", "call"]
    call: int = 0


@dataclass(frozen=True, slots=True)
class TracedText:
    text: str
    ends: dict[Field, int]
    """For each field that was written, the offset just after it. A tool call is represented by its name."""

    def follow(self, partial: TracedText) -> tuple[int, bool]:
        """Return the offset that corresponds to the end of ``partial``, and whether the texts agree up to there.

        ``partial`` is a rendering of the first messages. The texts are aligned at the last field that they
        share, because a template may write earlier turns differently once later ones exist.
        """
        shared = max(
            ((end, field) for field, end in partial.ends.items() if field in self.ends), default=None
        )
        tail, start = (partial.text[shared[0] :], self.ends[shared[1]]) if shared else (partial.text, 0)
        if self.text.startswith(tail, start):
            return start + len(tail), True
        common = os.path.commonprefix([tail, self.text[start : start + len(tail)]])  # noqa: RUF071 - these are not paths
        # Two different tags, such as <think> and <tool_call>, may begin alike.
        return start + 1 + max(map(common.rfind, " \n>]}")), False


class Tracer:
    """Traces one conversation, and its beginnings."""

    def __init__(self, messages: Messages, text: str, render: Render) -> None:
        """``text`` is the real rendering of ``messages``."""
        self.messages = messages
        self._render = render
        self._prefix = "Zq"
        while self._prefix in text:
            self._prefix += f"x{len(self._prefix)}"
        self._fields = [
            field for number, message in enumerate(messages) for field in fields_of(number, message)
        ]
        self._numbers = {field: number for number, field in enumerate(self._fields)}
        self._pattern = re.compile(rf"{self._prefix}(\d+)Q")
        self.opaque: set[Field] = set()
        """The fields that the template inspects in such a way that a marker would change its output."""
        self._marked = self._mark(self._numbers)
        self.whole = self._try(self._marked, text) or self._without_opaque_fields(text)

    def written(self, traced: TracedText, number: int) -> set[Field]:
        """Return the fields of message ``number`` that the template has used for ``traced``."""
        fields = fields_of(number, self.messages[number])
        return {field for field in fields if field in traced.ends or field in self.opaque}

    def missing(self, traced: TracedText) -> list[Field]:
        return [field for field in self._fields if field not in traced.ends and field not in self.opaque]

    def beginning(self, count: int, *more: ChatMessage, prompt: bool = False) -> TracedText | None:
        """Trace the first ``count`` messages followed by ``more``. Return None if the template rejects them."""
        try:
            return self._traced(self._render([*self._marked[:count], *more], prompt))
        except Exception:  # A template can raise anything.
            return None

    def marked(self, number: int) -> ChatMessage:
        return self._marked[number]

    def _without_opaque_fields(self, text: str) -> TracedText:
        self.opaque = {field for field in self._fields if not self._try(self._mark({field}), text)}
        self._marked = self._mark(set(self._fields) - self.opaque)
        if traced := self._try(self._marked, text):
            return traced
        self.opaque, self._marked = set(self._fields), list(self.messages)
        return TracedText(text, {})

    def _try(self, marked: Messages, text: str) -> TracedText | None:
        try:
            traced = self._traced(self._render(marked, False))
        except Exception:  # A template can raise anything.
            return None
        return traced if traced.text == text else None

    def _traced(self, marked_text: str) -> TracedText:
        parts = self._pattern.split(marked_text)
        ends: dict[Field, int] = {}
        offset = 0
        for piece, number in zip(parts[::2], parts[1::2], strict=False):
            offset += len(piece)
            ends.setdefault(self._fields[int(number)], offset)
        return TracedText("".join(parts[::2]), ends)

    def _mark(self, chosen: Collection[Field]) -> list[ChatMessage]:
        def marked(text: str, field: Field) -> str:
            if field not in chosen:
                return text
            end = len(text.rstrip())  # Templates often trim whitespace.
            return f"{text[:end]}{self._prefix}{self._numbers[field]}Q{text[end:]}"

        result = []
        for number, message in enumerate(self.messages):
            thought, separator, content = split_content(message)
            content = marked(content, Field(number, "content"))
            if thought:
                thought = marked(thought, Field(number, "inline reasoning"))
            calls = [
                call._replace(name=marked(call.name, Field(number, "call", index)))
                for index, call in enumerate(message.tool_calls)
            ]
            reasoning = message.reasoning and marked(message.reasoning, Field(number, "reasoning"))
            result.append(
                ChatMessage(
                    message.role, thought + separator + content, tuple(calls), reasoning, *message[4:]
                )
            )
        return result


def fields_of(number: int, message: ChatMessage) -> Iterator[Field]:
    """Yield the fields of a message that are not blank."""
    thought, _, content = split_content(message)
    if message.reasoning and not message.reasoning.isspace():
        yield Field(number, "reasoning")
    if thought and thought.strip() not in ("", THINK_START):
        yield Field(number, "inline reasoning")
    if content and not content.isspace():
        yield Field(number, "content")
    for index in range(len(message.tool_calls)):
        yield Field(number, "call", index)


def split_content(message: ChatMessage) -> tuple[str, str, str]:
    """Split a message's content into inline reasoning, the tag that ends it, and the rest."""
    content = message.content or ""
    if message.role == "assistant" and THINK_END in content:
        thought, separator, rest = content.rpartition(THINK_END)
        if rest.strip() or thought.lstrip().startswith(THINK_START):
            return thought, separator, rest
    return "", "", content
