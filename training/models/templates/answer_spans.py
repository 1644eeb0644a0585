"""Locates the assistant's answers in a rendered conversation.

An answer is what the model has to generate: it starts where the generation prompt ends, and includes the token
that ends the turn. ``{% generation %}`` markers take precedence if the template has them.
"""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from gossamer.training.data.documents import ChatMessage
from gossamer.training.models.templates.traced_text import Field, TracedText, Tracer, split_content

PLACEHOLDER = "gossamer"

type Span = tuple[int, int]

_SPACE = re.compile(r"\s*")


@dataclass(frozen=True, slots=True)
class TurnStyle:
    """How a template starts and ends the assistant's turns."""

    special: re.Pattern[str]
    """Matches the tokens that may end a turn."""
    has_prompt: bool = True
    """False if the template ignores ``add_generation_prompt``."""
    closing: str = ""
    """What follows a final answer, up to and including the token that ends the turn."""
    is_open: bool = False
    """True if nothing ends a turn but the start of the next one, as in GLM."""


class AnswerLocator:
    def __init__(self, tracer: Tracer, traced: TracedText, count: int, style: TurnStyle) -> None:
        """``traced`` is the rendering of the first ``count`` messages."""
        self._tracer = tracer
        self._traced = traced
        self._text = traced.text
        self._count = count
        self._style = style
        self._ends: dict[int, dict[Field, int]] = {number: {} for number in range(count)}
        for field, end in traced.ends.items():
            self._ends[field.message][field] = end

    def spans(self, answers: Collection[int]) -> list[Span]:
        """Return the spans of the messages numbered ``answers``. Raises ValueError if they cover other messages."""
        spans = [span for number in sorted(answers) for span in self._spans_of(number)]
        others = [end for field, end in self._traced.ends.items() if field.message not in answers]
        if any(start < other <= end for start, end in spans for other in others):
            raise ValueError("its answers cannot be told apart from the other messages")
        return spans

    def marked_spans(self, marks: Sequence[Span], answers: Collection[int]) -> list[Span]:
        """Return those of the template's own ``marks`` that belong to ``answers``, with their end tokens."""
        messages = self._tracer.messages
        assistants = [number for number in range(self._count) if messages[number].role == "assistant"]
        if len(answers) == len(assistants):
            kept = list(marks)
        elif len(marks) == len(assistants):
            kept = [mark for mark, number in zip(marks, assistants, strict=True) if number in answers]
        else:
            kept = [mark for mark in marks if (owners := self._owners(mark)) and owners <= set(answers)]
        starts = {start for start, end in marks if start < end}
        return [
            (start, end if end in starts else self._with_end_token(start, end))
            for start, end in kept
            if start < end
        ]

    def _owners(self, mark: Span) -> set[int]:
        """Return the messages inside ``mark``, or else the assistant's message next to it."""
        ends = sorted((end, field.message) for field, end in self._traced.ends.items())
        inside = {number for end, number in ends if mark[0] < end <= mark[1]}
        before = [number for end, number in ends if end <= mark[0]][-1:]
        after = [number for end, number in ends if end > mark[1]][:1]
        beside = [number for number in before + after if self._tracer.messages[number].role == "assistant"]
        return inside or set(beside[:1])

    def _with_end_token(self, start: int, end: int) -> int:
        """Extend a marked answer to include the end-of-turn token, if the marker stops just before it."""
        marked = self._text[start:end].rstrip()
        if any(match.end() == len(marked) for match in self._style.special.finditer(marked)):
            return end
        match = self._style.special.match(self._text, end)
        return match.end() if match else end

    def _spans_of(self, number: int) -> list[Span]:
        start, own = self._start(number), self._ends[number]
        content_end = own.get(Field(number, "content"))
        following = self._ends.get(number + 1, {}).values()
        if content_end is None or content_end <= min(following, default=content_end):
            return [(start, self._end(number))]
        # Gemma 4 writes a message's tool calls, then their results, and then the message's text.
        calls = self._tracer.beginning(number, self._tracer.marked(number)._replace(content=""))
        calls_end = self._traced.follow(calls)[0] if calls else start
        return [(start, calls_end), (self._content_start(number) or content_end, self._end(number))]

    def _start(self, number: int) -> int:
        own = self._ends[number]
        first_end = min(own.values(), default=len(self._text))
        prompt = self._tracer.beginning(number, prompt=True) if number and self._style.has_prompt else None
        start, agrees = self._traced.follow(prompt) if prompt else (-1, False)
        if agrees and start < first_end:
            return start
        # A template without a generation prompt still writes a header before an answer, and a reasoning model's
        # prompt may open a thinking block that stored answers lack.
        if written := self._tracer.beginning(number, ChatMessage("assistant", PLACEHOLDER)):
            header = written.text[: written.text.rfind(PLACEHOLDER)]
            ends = {field: end for field, end in written.ends.items() if end <= len(header)}
            start, agrees = self._traced.follow(TracedText(header, ends))
        if not agrees and all(field.kind in ("content", "inline reasoning") for field in own):
            start = self._content_start(number) or start
        if not 0 <= start < first_end:
            raise ValueError("the start of an answer cannot be determined")
        return start

    def _content_start(self, number: int) -> int | None:
        """Return where a message's content starts, if it was written verbatim."""
        end = self._ends[number].get(Field(number, "content"))
        message = self._tracer.messages[number]
        for content in ((message.content or "").strip(), split_content(message)[2].strip()):
            if end is not None and self._text.endswith(content, 0, end):
                return end - len(content)
        return None

    def _end(self, number: int) -> int:
        text, style, own = self._text, self._style, self._ends[number]
        last = max(own, key=own.__getitem__, default=None)
        offset = own[last] if last else self._start(number)
        ends_with_text = last is not None and last.kind == "content"
        for after in (offset, skip_space(text, offset)) if ends_with_text else ():
            if style.closing and text.startswith(style.closing, after):
                return after + len(style.closing)
            if match := style.special.match(text, after):
                return match.end()
        limit = max(offset, self._turn_limit(number))
        tokens = list(style.special.finditer(text, offset, limit))
        if not ends_with_text:  # Tool calls contain special tokens of their own.
            tokens = [token for token in tokens if style.closing.endswith(token[0])][-1:]
        if tokens:
            return tokens[0].end()
        match = style.special.match(text, skip_space(text, limit)) if style.is_open else None
        return match.end() if match else limit

    def _turn_limit(self, number: int) -> int:
        """Return the offset at which the text would end if message ``number`` were the last."""
        if number == self._count - 1:
            return len(self._text)
        until = self._tracer.beginning(number + 1)
        if until is None:
            raise ValueError("the end of an answer cannot be determined")
        return self._traced.follow(until)[0]


def skip_space(text: str, offset: int) -> int:
    match = _SPACE.match(text, offset)
    assert match
    return match.end()
