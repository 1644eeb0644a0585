"""Turns conversations into training text with one chat template.

Templates differ in the form of tool calls that they accept, in how they end a turn, and in the fields that they
ignore. All of that is found out by rendering, never from a template's name or source.
"""

import contextlib
import functools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from typing import Any, Literal, NamedTuple

import msgspec

from gossamer.training.data.documents import ChatMessage, Conversation, ToolCall, document_bytes
from gossamer.training.models.templates.answer_spans import (
    PLACEHOLDER,
    AnswerLocator,
    Span,
    TurnStyle,
    skip_space,
)
from gossamer.training.models.templates.traced_text import Field, Messages, TracedText, Tracer

EXPANSION_MAX = 16
OVERHEAD_CHARS = 1 << 20
"""A template's output may be ``EXPANSION_MAX`` times as long as the messages, plus this many characters."""

SYSTEM_ROLES = ("system", "developer")

QUESTION = ChatMessage("user", "Is it raining?")
ANSWER = ChatMessage("assistant", PLACEHOLDER)
CALL = ChatMessage("assistant", "", (ToolCall("probe_tool", '{"probe_key": "probe_value"}', "probe1234"),))
RESULT = ChatMessage("tool", "No.", name="probe_tool", tool_call_id="probe1234")
"""Messages with which a template's behavior is probed. Mistral's templates require ids of nine characters."""

_GENERATION = re.compile(r"\{%-?\s*generation\s*-?%\}")
_RESERVED = re.compile(
    r"messages|conversations|tools|chat_template|add_generation_prompt|continue_final_message"
    r"|return_assistant_tokens_mask|self|.*_token"
)
"""Variables that a record's ``chat_template_kwargs`` cannot set."""

type RenderJinja = Callable[..., tuple[list[str], list[list[Span]]]]
"""``render_jinja_template`` of transformers."""


class Sample(msgspec.Struct, frozen=True, array_like=True):
    text: str
    answers: list[Span]
    """The character range of each trained answer, including its end-of-turn token."""


class Rendered(msgspec.Struct, frozen=True, array_like=True, tag=True):
    samples: list[Sample]
    """The whole conversation comes last. Before it come beginnings of the conversation, if they are needed to train
    reasoning that the template omits from earlier turns.
    """
    ignored: list[str] = []
    """The fields that are in none of the samples."""


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=True):
    kind: Literal["error", "tool calls", "role", "no answer"]
    detail: str = ""


class _CallFormat(NamedTuple):
    arguments_as_text: bool = False
    empty_content: str | None = ""


class ConversationFormatter:
    def __init__(
        self,
        template: str,
        render: RenderJinja,
        *,
        variables: Mapping[str, str],
        ends: Sequence[str],
        added: Sequence[str],
    ) -> None:
        """``ends`` are the tokens that may end a turn, and ``added`` all tokens that are never split."""
        self._template = template
        self._render = render
        self._variables = variables
        self._eos = variables.get("eos_token", "")
        self._special = _any_of(ends)
        self._added = set(added)
        self._has_marks = bool(_GENERATION.search(template))

    def text(self, conversation: Conversation, *, prompt: bool) -> Rendered:
        options, _ = self._options(conversation)
        messages = [*map(_in_parts, conversation.messages)] if self._needs_parts else conversation.messages
        text = self._text(messages, prompt, options, _size_limit(conversation))
        return Rendered([Sample(text, [])])

    def format(self, conversation: Conversation) -> Rendered | Refusal:
        """Render ``conversation`` and locate its answers. Raises whatever the template raises."""
        messages = [self._without_end_token(message) for message in conversation.messages]
        options, ignored = self._options(conversation)
        limit = _size_limit(conversation)
        render = functools.partial(self._text, options=options, limit=limit)
        text, marks = self._text_and_marks(messages, False, options, limit, marks=self._has_marks)
        tracer = Tracer(messages, text, render)
        missing = tracer.missing(tracer.whole)
        if refusal := _refusal(messages, missing):
            return refusal
        trained = {number for number, message in enumerate(messages) if message.is_trained}
        samples: list[Sample] = []
        for count, traced, shown in _beginnings(
            tracer, trained & {field.message for field in missing}, render, limit
        ):
            if answers := _answers(tracer, traced, shown):
                _, own_marks = self._text_and_marks(
                    messages[:count], False, options, limit, marks=self._has_marks
                )
                samples.insert(0, self._sample(tracer, traced, count, answers, own_marks))
                missing = [field for field in missing if field not in traced.ends]
                trained -= answers
        if answers := _answers(tracer, tracer.whole, trained):
            samples.append(self._sample(tracer, tracer.whole, len(messages), answers, marks))
        if not any(sample.answers for sample in samples):
            return Refusal("no answer")
        ignored += [_name_of(field, messages) for field in missing] + ["empty answers"] * (answers != trained)
        ignored += self._ignored_details(messages, text, options, limit)
        return Rendered(samples, list(dict.fromkeys(ignored)))

    def _sample(
        self, tracer: Tracer, traced: TracedText, count: int, answers: set[int], marks: list[Span]
    ) -> Sample:
        locator = AnswerLocator(tracer, traced, count, self._style)
        spans = locator.marked_spans(marks, answers) if self._has_marks else locator.spans(answers)
        text = traced.text
        if self._style.is_open and spans and count - 1 in answers:
            # Without a token after its last answer, the model would not learn to stop.
            end = (
                self._token_after_call if tracer.messages[count - 1].tool_calls else self._token_after_answer
            )
            text += "" if text.rstrip().endswith(end) else end
            spans[-1] = spans[-1][0], len(text)
        return Sample(text, spans)

    def _without_end_token(self, message: ChatMessage) -> ChatMessage:
        """Remove an end token that the data has at the end of an answer, since the template writes its own."""
        if message.role == "assistant" and message.content and not self._style.is_open:
            content = message.content.rstrip()
            for token in (self._style.closing.strip(), self._eos):
                if token in self._added and content.endswith(token):
                    return message._replace(content=content.removesuffix(token))
        return message

    def _options(self, conversation: Conversation) -> tuple[dict[str, Any], list[str]]:
        """Return the template's variables for ``conversation``, and the names of those that have no effect."""
        given = json.loads(conversation.template_kwargs) if conversation.template_kwargs else {}
        options = {name: value for name, value in given.items() if not _RESERVED.fullmatch(name)}
        ignored = [
            f"chat_template_kwargs.{name}"
            for name in given
            if name not in options or name not in self._template
        ]
        if conversation.tools and (tools := json.loads(conversation.tools)):
            options["tools"] = tools
        return options, ignored

    def _ignored_details(
        self, messages: Messages, text: str, options: dict[str, Any], limit: int
    ) -> Iterator[str]:
        """Yield the names of the ignored fields that are not traced."""

        def is_same(other: Messages, other_options: dict[str, Any]) -> bool:
            with contextlib.suppress(Exception):  # A template that fails without a field does use it.
                return self._text(other, False, other_options, limit) == text
            return False

        if "tools" in options and is_same(messages, options | {"tools": None}):
            yield "tools"
        if any(message.name for message in messages) and is_same(
            [m._replace(name=None) for m in messages], options
        ):
            yield "name"
        if calls := [call for message in messages for call in message.tool_calls]:
            if "probe_value" not in self._call_text and any(call.arguments != "{}" for call in calls):
                yield "tool call arguments"
            if "probe1234" not in self._call_text and any(call.id for call in calls):
                yield "tool call ids"

    def _text(self, messages: Messages, prompt: bool, options: dict[str, Any], limit: int) -> str:
        return self._text_and_marks(messages, prompt, options, limit, marks=False)[0]

    def _text_and_marks(
        self, messages: Messages, prompt: bool, options: dict[str, Any], limit: int, *, marks: bool
    ) -> tuple[str, list[Span]]:
        form = self._call_format if any(message.tool_calls for message in messages) else _CallFormat()
        texts, spans = self._render(
            [[_as_dict(message, form) for message in messages]],
            chat_template=self._template,
            add_generation_prompt=prompt,
            return_assistant_tokens_mask=marks,
            **options,
            **self._variables,
        )
        if len(texts[0]) > limit:
            raise ValueError(f"it writes {len(texts[0]):,} characters; the limit is {limit:,}")
        return texts[0], spans[0] if spans else []

    def _probe(self, *messages: ChatMessage, prompt: bool = False, form: _CallFormat | None = None) -> str:
        """Return the rendering of ``messages``, or an empty string if the template rejects them."""
        try:
            chat = [_as_dict(message, form or _CallFormat()) for message in messages]
            texts, _ = self._render(
                [chat],
                chat_template=self._template,
                add_generation_prompt=prompt,
                tools=self._probe_tools,
                **self._variables,
            )
        except Exception:  # A template can raise anything.
            return ""
        return texts[0]

    @functools.cached_property
    def _needs_parts(self) -> bool:
        """The templates of some vision models write only content that is a list of parts."""
        question = str(QUESTION.content)
        if question in (plain := self._probe(QUESTION)) or not plain:
            return False
        return question in self._probe(_in_parts(QUESTION))

    @functools.cached_property
    def _probe_tools(self) -> list[dict[str, Any]] | None:
        """A tool definition if the template cannot do without one, as some that are named ``tool_use``."""
        try:
            self._render([[QUESTION.as_dict()]], chat_template=self._template, **self._variables)
        except Exception:  # A template can raise anything.
            function = {
                "name": "other",
                "description": "",
                "parameters": {"type": "object", "properties": {}},
            }
            return [{"type": "function", "function": function}]
        return None

    @functools.cached_property
    def _call_format(self) -> _CallFormat:
        """The first form of tool calls that the template writes properly."""
        for form in map(_CallFormat._make, product((False, True), ("", None))):
            text = self._probe(QUESTION, CALL, form=form)
            if "probe_tool" in text and "{'probe_key'" not in text:
                return form
        return _CallFormat()

    @functools.cached_property
    def _call_text(self) -> str:
        form = self._call_format
        return self._probe(QUESTION, CALL, RESULT, form=form) or self._probe(QUESTION, CALL, form=form)

    @functools.cached_property
    def _style(self) -> TurnStyle:
        has_prompt = self._probe(QUESTION, prompt=True) != self._probe(QUESTION)
        _, found, after = self._probe(QUESTION, ANSWER).rpartition(PLACEHOLDER)
        first = self._special.search(after)
        if first is None:
            is_open = bool(found) and not any(token in after for token in self._added if token.strip())
            return TurnStyle(self._special, has_prompt, is_open=is_open)
        # Some templates close every answer with several tokens, of which the last ends the turn.
        whole = after.rstrip()
        has_several = self._between_turns.startswith(whole) and not self._special.sub("", whole)
        return TurnStyle(self._special, has_prompt, whole if has_several else after[: first.end()])

    @functools.cached_property
    def _between_turns(self) -> str:
        return self._probe(QUESTION, ANSWER, QUESTION).rpartition(PLACEHOLDER)[2]

    @functools.cached_property
    def _token_after_answer(self) -> str:
        return self._token_at(self._between_turns, 0)

    @functools.cached_property
    def _token_after_call(self) -> str:
        return self._token_at(self._call_text, len(self._probe(QUESTION, CALL, form=self._call_format)))

    def _token_at(self, text: str, offset: int) -> str:
        match = self._special.match(text, skip_space(text, min(offset, len(text))))
        return match[0] if match else self._eos


def _beginnings(
    tracer: Tracer, incomplete: set[int], render: Callable[[Messages, bool], str], limit: int
) -> Iterator[tuple[int, TracedText, set[int]]]:
    """Yield beginnings of the conversation that show more of the ``incomplete`` answers than the whole does.

    Each comes with its number of messages and the answers that it shows. Together they have at most about ``limit``
    characters.
    """
    left = incomplete - {len(tracer.messages) - 1}
    while left and limit > 0:
        last = max(left)
        traced = tracer.beginning(last + 1)
        shown = {n for n in left if traced and tracer.written(traced, n) > tracer.written(tracer.whole, n)}
        if traced and last in shown and traced.text == render(tracer.messages[: last + 1], False):
            yield last + 1, traced, shown
            left -= shown
            limit -= len(traced.text)
        left.discard(last)


def _refusal(messages: Messages, missing: list[Field]) -> Refusal | None:
    """Refuse a conversation whose answers would be wrong without the ``missing`` fields."""
    if any(field.kind == "call" for field in missing):
        return Refusal("tool calls")
    roles = (messages[field.message].role for field in missing)
    role = next((role for role in roles if role not in ("assistant", *SYSTEM_ROLES)), None)
    return None if role is None else Refusal("role", role)


def _answers(tracer: Tracer, traced: TracedText, numbers: set[int]) -> set[int]:
    """Return those of the messages ``numbers`` that have text or a tool call in ``traced``."""
    return {
        n for n in numbers if any(field.kind in ("content", "call") for field in tracer.written(traced, n))
    }


def _name_of(field: Field, messages: Messages) -> str:
    message = messages[field.message]
    if field.kind != "content":
        return "reasoning"
    if message.role != "assistant":
        return message.role
    return "text beside tool calls" if message.tool_calls else "assistant's text"


def _as_dict(message: ChatMessage, form: _CallFormat) -> dict[str, Any]:
    if not any(message[2:6]):
        return {"role": message.role, "content": message.content or ""}
    fields = message.as_dict()
    fields["content"] = message.content or (form.empty_content if message.tool_calls else "")
    if message.reasoning:
        fields["reasoning"] = message.reasoning  # transformers adds a third name, "thinking".
    if form.arguments_as_text:
        for call, written in zip(message.tool_calls, fields.get("tool_calls", ()), strict=True):
            written["function"]["arguments"] = call.arguments
    return fields


def _in_parts(message: ChatMessage) -> ChatMessage:
    parts: Any = [{"type": "text", "text": message.content or ""}]
    return message._replace(content=parts)


def _size_limit(conversation: Conversation) -> int:
    size = len(document_bytes(conversation)) + len(conversation.template_kwargs or "")
    return EXPANSION_MAX * size + OVERHEAD_CHARS


def _any_of(tokens: Sequence[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))) or r"(?!)")
