"""Renders conversations by a model's chat template, as a process of its own.

A template is a program in the language Jinja, and may come from the network. The library transformers renders it in a
sandbox, out of which it cannot reach; this process is what bounds its memory, and what
``training.models.chat_templates`` can end when it takes too long. It imports no torch, so it is there within a second.

Owns the search for the assistant's words in what a template wrote. A template that marks them by ``{% generation %}``
is believed. Otherwise an answer begins where the prompt for it ends, which the template writes too, and ends with the
first special token behind its words.

Reads one Request as a line of JSON after the other, and answers each with a line: a list of Rendered, or a Refused.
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
"""That a template may take, where the system can bound it."""

LENGTHENED = 16
OVERHEAD_CHARS = 1 << 20
"""A template may write this many times what was said, and so much more."""

READY = b"ready\n"
"""Is written first."""

_MARKED = re.compile(r"\{%-?\s*generation\s*-?%\}")
_ANYTHING = "gossamer"
"""Stands for an answer."""

Messages = list[dict[str, str]]


class Request(msgspec.Struct, frozen=True):
    """Conversations to render."""

    template: str
    special_tokens: dict[str, str]
    """By the names that templates know them by, such as ``eos_token``."""
    ends: list[str]
    """Tokens that may end a turn."""
    conversations: list[Messages]


class Rendered(msgspec.Struct, frozen=True, array_like=True):
    """A conversation as text."""

    text: str
    answers: list[tuple[int, int]]
    """Where in it the assistant's words begin, and where the token that ends them does."""


class Refused(msgspec.Struct, frozen=True):
    """The template would not render a conversation."""

    conversation: int
    why: str


def main() -> None:
    """Answer until there are no more requests."""
    from transformers.utils import chat_template_utils

    # What day it is would make other tokens of the same conversation tomorrow.
    chat_template_utils.datetime = _OneDay
    _bound_memory()
    sys.stdout.buffer.write(READY)
    sys.stdout.buffer.flush()
    for line in sys.stdin.buffer:
        request = msgspec.json.decode(line, type=Request)
        answer = _answer(request, chat_template_utils.render_jinja_template)
        sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
        sys.stdout.buffer.flush()


class _OneDay(datetime):
    @classmethod
    def now(cls, tz: tzinfo | None = None) -> _OneDay:
        return cls(2026, 1, 1, tzinfo=tz)


def _bound_memory() -> None:
    try:
        import resource

        pages = int(Path("/proc/self/statm").read_text().split()[0])
    except (ImportError, OSError):
        return
    most = pages * resource.getpagesize() + MEMORY_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (most, most))


def _answer(request: Request, render: Any) -> list[Rendered] | Refused:
    found = []
    template = _Template(request, render)
    for number, messages in enumerate(request.conversations):
        try:
            found.append(template.rendered(messages))
        except Exception as error:  # Whatever a template stumbles over.
            return Refused(number, str(error) or type(error).__name__)
    return found


class _Template:
    def __init__(self, request: Request, render: Any) -> None:
        self._request = request
        self._render = render
        self._prompts: bool | None = None
        """Whether the template writes a prompt for an answer, once that is known."""
        self._end = re.compile(
            "|".join(map(re.escape, sorted(request.ends, key=len, reverse=True))) or r"(?!)"
        )

    def rendered(self, messages: Messages) -> Rendered:
        """``messages`` as text, and where the assistant speaks. Raises whatever the template raises."""
        if _MARKED.search(self._request.template):
            text, marks = self._text(messages, return_assistant_tokens_mask=True)
            return Rendered(text, [(start, self._behind(text, start, end)) for start, end in marks])
        text, _ = self._text(messages)
        return Rendered(text, list(self._answers(messages, text)))

    def _answers(self, messages: Messages, text: str) -> Iterator[tuple[int, int]]:
        end = 0
        for number, message in enumerate(messages):
            if message["role"] != "assistant":
                continue
            words = message["content"].strip()
            start = self._start(messages[:number], text)
            if start < end:
                start = text.find(words, end)
            if start < 0:
                raise ValueError("it leaves out what the assistant says")
            spoken = text.find(words, start)
            end = self._turn_end(messages[: number + 1], text, start if spoken < 0 else spoken + len(words))
            yield start, end

    def _start(self, before: Messages, text: str) -> int:
        """Where in ``text`` the assistant's answer to ``before`` begins; -1 where that cannot be told."""
        prompt = self._text(before, add_generation_prompt=True)[0] if before else ""
        if self._prompts is None and before:
            self._prompts = prompt != self._text(before)[0]
        if before and self._prompts and text.startswith(prompt):
            return len(prompt)
        # A template without prompts writes something in front of an answer too; and the prompt of a model that reasons
        # begins a thought, which answers as people store them lack.
        written = self._text([*before, {"role": "assistant", "content": _ANYTHING}])[0]
        written = written[: written.rfind(_ANYTHING)]
        return len(written) if text.startswith(written) else -1

    def _turn_end(self, messages: Messages, text: str, behind: int) -> int:
        """Where the last of ``messages`` ends, a token for that included. Its words end at ``behind``."""
        if found := self._end.match(text, behind):
            return found.end()
        until, _ = self._text(messages)
        limit = len(until) if text.startswith(until) else len(text)
        found = self._end.search(text, behind, limit)
        return found.end() if found else limit

    def _behind(self, text: str, start: int, end: int) -> int:
        """Behind the token that ends a turn, where a template's mark stops short of it."""
        found = None if self._end.search(text, start, end) else self._end.match(text, end)
        return found.end() if found else end

    def _text(self, messages: Messages, **how: bool) -> tuple[str, list[tuple[int, int]]]:
        texts, marks = self._render(
            [messages], chat_template=self._request.template, **how, **self._request.special_tokens
        )
        most = LENGTHENED * sum(len(message["content"]) for message in messages) + OVERHEAD_CHARS
        if len(texts[0]) > most:
            raise ValueError(f"it writes {len(texts[0]):,} characters, at most {most:,} are allowed")
        return texts[0], marks[0] if marks else []


if __name__ == "__main__":
    main()
