"""The subprocess that renders chat templates.

A template is a Jinja program and may come from the network. transformers sandboxes it; this process
additionally limits its memory, and ``training.models.chat_templates`` can kill it on a timeout. It does not
import torch, so it starts within a second.

It also locates the assistant's answers in the rendered text. ``{% generation %}`` markers are used if the
template has them. Otherwise an answer starts where its generation prompt ends, and ends with the first
special token after its content.

Each line of stdin is a JSON ``RenderRequest``. Each reply is one line: a list of ``Rendered``, or a
``RenderFailure``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from datetime import datetime, tzinfo
from pathlib import Path
from typing import Any

import msgspec

MEMORY_BYTES = 1 << 30
"""Memory limit for a template, on systems that can enforce it."""

EXPANSION_MAX = 16
OVERHEAD_CHARS = 1 << 20
"""A template's output may be ``EXPANSION_MAX`` times as long as the messages, plus this many characters."""

READY = b"ready\n"

_MARKED = re.compile(r"\{%-?\s*generation\s*-?%\}")
_PLACEHOLDER = "gossamer"

Messages = list[dict[str, str]]


class RenderRequest(msgspec.Struct, frozen=True):
    template: str
    special_tokens: dict[str, str]
    ends: list[str]
    """Tokens that may end a turn."""
    conversations: list[Messages]
    as_prompts: bool = False
    """True to append the generation prompt instead of locating answers."""


class Rendered(msgspec.Struct, frozen=True, array_like=True):
    text: str
    answers: list[tuple[int, int]]
    """The character range of each answer, including its end-of-turn token."""


class RenderFailure(msgspec.Struct, frozen=True):
    """The template failed on the conversation with this index."""

    conversation: int
    why: str


def main() -> None:
    from transformers.utils import chat_template_utils

    # Freeze the date, or a template that prints it would tokenize differently every day.
    chat_template_utils.datetime = _FixedDate
    _bound_memory()
    sys.stdout.buffer.write(READY)
    sys.stdout.buffer.flush()
    for line in sys.stdin.buffer:
        request = msgspec.json.decode(line, type=RenderRequest)
        answer = _answer(request, chat_template_utils.render_jinja_template)
        sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
        sys.stdout.buffer.flush()


class _FixedDate(datetime):
    @classmethod
    def now(cls, tz: tzinfo | None = None) -> _FixedDate:
        return cls(2026, 1, 1, tzinfo=tz)


def _bound_memory() -> None:
    try:
        import resource

        pages = int(Path("/proc/self/statm").read_text().split()[0])
    except (ImportError, OSError):
        return
    limit = pages * resource.getpagesize() + MEMORY_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


def _answer(request: RenderRequest, render: Any) -> list[Rendered] | RenderFailure:
    results = []
    template = _Template(request, render)
    for number, messages in enumerate(request.conversations):
        try:
            results.append(template.rendered(messages))
        except Exception as error:  # A template can raise anything.
            return RenderFailure(number, str(error) or type(error).__name__)
    return results


class _Template:
    def __init__(self, request: RenderRequest, render: Any) -> None:
        self._request = request
        self._render = render
        self._prompts: bool | None = None
        """True if the template writes a generation prompt; None until that is known."""
        self._end = re.compile(
            "|".join(map(re.escape, sorted(request.ends, key=len, reverse=True))) or r"(?!)"
        )

    def rendered(self, messages: Messages) -> Rendered:
        if self._request.as_prompts:
            return Rendered(self._text(messages, add_generation_prompt=True)[0], [])
        if _MARKED.search(self._request.template):
            text, marks = self._text(messages, return_assistant_tokens_mask=True)
            return Rendered(text, [(start, self._with_end_token(text, start, end)) for start, end in marks])
        text, _ = self._text(messages)
        return Rendered(text, list(self._answers(messages, text)))

    def _answers(self, messages: Messages, text: str) -> Iterator[tuple[int, int]]:
        end = 0
        for number, message in enumerate(messages):
            if message["role"] != "assistant":
                continue
            content = message["content"].strip()
            start = self._start(messages[:number], text)
            if start < end:
                start = text.find(content, end)
            if start < 0:
                raise ValueError("it omits the assistant's message")
            content_start = text.find(content, start)
            end = self._turn_end(
                messages[: number + 1], text, start if content_start < 0 else content_start + len(content)
            )
            yield start, end

    def _start(self, before: Messages, text: str) -> int:
        """Return the offset in ``text`` of the answer that follows ``before``, or -1 if it cannot be determined."""
        prompt = self._text(before, add_generation_prompt=True)[0] if before else ""
        if self._prompts is None and before:
            self._prompts = prompt != self._text(before)[0]
        if before and self._prompts and text.startswith(prompt):
            return len(prompt)
        # Fall back to rendering a placeholder answer. A template without a generation prompt still writes a
        # prefix, and a reasoning model's prompt opens a thinking block that stored answers lack.
        written = self._text([*before, {"role": "assistant", "content": _PLACEHOLDER}])[0]
        written = written[: written.rfind(_PLACEHOLDER)]
        return len(written) if text.startswith(written) else -1

    def _turn_end(self, messages: Messages, text: str, content_end: int) -> int:
        """Return the end of the last message, including its end-of-turn token. Its content ends at ``content_end``."""
        if match := self._end.match(text, content_end):
            return match.end()
        until, _ = self._text(messages)
        limit = len(until) if text.startswith(until) else len(text)
        match = self._end.search(text, content_end, limit)
        return match.end() if match else limit

    def _with_end_token(self, text: str, start: int, end: int) -> int:
        """Extend a marked answer to include the end-of-turn token, if the marker stops just before it."""
        match = None if self._end.search(text, start, end) else self._end.match(text, end)
        return match.end() if match else end

    def _text(self, messages: Messages, **options: bool) -> tuple[str, list[tuple[int, int]]]:
        texts, marks = self._render(
            [messages], chat_template=self._request.template, **options, **self._request.special_tokens
        )
        limit = EXPANSION_MAX * sum(len(message["content"]) for message in messages) + OVERHEAD_CHARS
        if len(texts[0]) > limit:
            raise ValueError(f"it writes {len(texts[0]):,} characters; the limit is {limit:,}")
        return texts[0], marks[0] if marks else []


if __name__ == "__main__":
    main()
