"""The chat template of a model: how a conversation becomes one text, and which parts of it the assistant says.

Owns the choice of the template and of the special tokens that it is given, the plain template of models that have none,
and the process that renders (``training.models.template_process``), which is ended when a template takes too long.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

import gossamer
from gossamer.training.data.documents import Conversation, DataError, RefusedDocument
from gossamer.training.models import template_process
from gossamer.training.models.pretrained_config import unusable
from gossamer.training.models.template_process import Refused, Rendered, Request

TEMPLATE_FILE = "chat_template.jinja"

PLAIN_TEMPLATE = """\
{%- for message in messages %}
{{- message['role'] | capitalize + ': ' + message['content'] | trim }}
{{- eos_token if message['role'] == 'assistant' and eos_token else '' }}
{{- '\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
{{- 'Assistant:' }}
{%- endif %}
"""
"""For models without one: ``User: ...`` and ``Assistant: ...`` in lines, which need no token that a model lacks."""

TEMPLATE_CHARS_MAX = 1 << 20
CONVERSATIONS_AT_ONCE = 256
MESSAGES_AT_ONCE = 1 << 20
"""That are rendered at most for one request, which takes a second or two; a longer conversation is alone in its own."""
TIMEOUT_S = 60.0
"""For so many messages."""
REPLY_BYTES_MAX = 1 << 30


@dataclass(frozen=True, slots=True)
class ChatTemplate:
    """A template and what it is given beside messages."""

    text: str
    special_tokens: Mapping[str, str]
    """Texts of the tokens by the names that templates know them by, such as ``eos_token``."""
    is_own: bool
    """Whether the model brought it."""

    @classmethod
    def of(cls, beside: Mapping[str, str], *, end: str | None) -> ChatTemplate:
        """That of a model with these files beside its config, which names ``end`` as the end of a text.

        Raises PretrainedError.
        """
        settings = json.loads(beside.get("tokenizer_config.json", "{}"))
        named = json.loads(beside.get("special_tokens_map.json", "{}")) | settings
        named = {"eos_token": end} | named
        tokens = {name: _text_of(token) for name, token in named.items() if name.endswith("_token")}
        own = beside.get(TEMPLATE_FILE) or _default_of(settings.get("chat_template"))
        if len(own) > TEMPLATE_CHARS_MAX:
            raise unusable(
                "the chat template",
                f"it has {len(own):,} characters, at most {TEMPLATE_CHARS_MAX:,} are read",
                fix=f"write a shorter one to {TEMPLATE_FILE} beside the model",
            )
        return cls(own or PLAIN_TEMPLATE, {name: text for name, text in tokens.items() if text}, bool(own))


class Renderer:
    """Renders conversations by one template. Close it when there are no more."""

    def __init__(self, template: ChatTemplate, *, ends: Sequence[str]) -> None:
        """``ends``: the special tokens of the model, one of which ends each turn."""
        self._template = template
        self._ends = list(ends)
        self._process: subprocess.Popen[bytes] | None = None

    def render(self, conversations: Sequence[Conversation]) -> list[Rendered]:
        """Each of them as text. Raises DataError for one that the template refuses."""
        return [one for some in _portions(conversations) for one in self._rendered(some)]

    def close(self) -> None:
        """End the process, if there is one."""
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def _rendered(self, conversations: Sequence[Conversation]) -> list[Rendered]:
        limit_s = TIMEOUT_S * max(1.0, sum(map(_messages_for, conversations)) / MESSAGES_AT_ONCE)
        request = Request(
            template=self._template.text,
            special_tokens=dict(self._template.special_tokens),
            ends=self._ends,
            conversations=[[message._asdict() for message in one.messages] for one in conversations],
        )
        reply = self._ask(msgspec.json.encode(request) + b"\n", limit_s)
        if not reply.endswith(b"\n"):
            self.close()
            raise DataError(
                "the model's chat template does not come to an end",
                why=f"it took more than {limit_s:.0f} s or {template_process.MEMORY_BYTES >> 30} GiB for "
                f"{len(conversations)} conversations",
                fix=f"repair {TEMPLATE_FILE} beside the model, or take texts in place of messages",
            )
        answer: Refused | list[Rendered] = msgspec.json.decode(reply, type=Refused | list[Rendered])
        if isinstance(answer, Refused):
            roles = [message.role for message in conversations[answer.conversation].messages]
            raise RefusedDocument(
                f"the model's chat template refuses a conversation: {answer.why[:300]}",
                why=f"its roles are {', '.join(roles[:8])}{', ...' if len(roles) > 8 else ''}",
                fix="change the data to roles that the model knows, such as user and assistant in turn",
            )
        return answer

    def _ask(self, request: bytes, limit_s: float) -> bytes:
        """The line that the process answers; less than a line when it took too long."""
        process = self._process = self._process or _started()
        assert process.stdin is not None
        assert process.stdout is not None
        timer = threading.Timer(limit_s, process.kill)
        timer.start()
        try:
            with contextlib.suppress(BrokenPipeError):
                process.stdin.write(request)
                process.stdin.flush()
            return process.stdout.readline(REPLY_BYTES_MAX)
        finally:
            timer.cancel()


def _portions(conversations: Sequence[Conversation]) -> Iterator[list[Conversation]]:
    """All of them, in order, as many at a time as one request may have."""
    some: list[Conversation] = []
    messages = 0
    for conversation in conversations:
        more = _messages_for(conversation)
        if some and (len(some) == CONVERSATIONS_AT_ONCE or messages + more > MESSAGES_AT_ONCE):
            yield some
            some, messages = [], 0
        some.append(conversation)
        messages += more
    if some:
        yield some


def _messages_for(conversation: Conversation) -> int:
    """What a template has to write for it: all that comes before an answer once more for each."""
    return len(conversation.messages) ** 2


def _started() -> subprocess.Popen[bytes]:
    # Found where this very package is, whatever lies in the current folder.
    packages = str(Path(gossamer.__file__).parents[1])
    process = subprocess.Popen(  # noqa: S603 - this very program
        [sys.executable, "-P", "-m", template_process.__name__],
        env=os.environ | {"PYTHONPATH": packages, "OPENBLAS_NUM_THREADS": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    assert process.stdout is not None
    if process.stdout.readline() != template_process.READY:
        process.communicate()
        raise DataError(
            "the process that renders chat templates did not start",
            why=f"it ended with {process.returncode}",
            fix=f"see what it says: {shlex.quote(sys.executable)} -m {template_process.__name__}",
        )
    return process


def _default_of(template: Any) -> str:
    """The template that a tokenizer's settings have: one, or the one called ``default`` of several."""
    if isinstance(template, list):
        named = {one.get("name"): one.get("template") for one in template if isinstance(one, dict)}
        template = named.get("default")
    return template if isinstance(template, str) else ""


def _text_of(token: Any) -> str:
    text = token.get("content") if isinstance(token, dict) else token
    return text if isinstance(text, str) else ""
