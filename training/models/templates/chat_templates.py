"""Chat templates, which turn a conversation into text and locate the assistant's messages in it.

This module picks a model's template and special tokens, and provides a plain template for models without one.
Rendering runs in a subprocess (``training.models.templates.template_process``) that is killed if it takes too long.
"""

import atexit
import contextlib
import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from gossamer.common.processes import module_command, module_environment
from gossamer.common.system import shell
from gossamer.common.system.processes import DETACHED
from gossamer.training.data.documents import Conversation, DataError, RefusedDocument
from gossamer.training.data.read_report import SkipReason, printable_name
from gossamer.training.models.definition.pretrained_config import unusable
from gossamer.training.models.templates import spare_process, template_process
from gossamer.training.models.templates.conversation_text import Refusal, Rendered
from gossamer.training.models.templates.template_process import Form, RenderRequest, TemplateSetup

TEMPLATE_FILE = "chat_template.jinja"
UNLEARNED = "gossamer_template_unlearned"
"""A key of tokenizer_config.json: the model has seen only text, and keeps its template for a later fine-tune."""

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
"""The fallback template: ``User: ...`` and ``Assistant: ...`` lines, which need no extra special tokens."""

TEMPLATE_CHARS_MAX = 1 << 20
CONVERSATIONS_AT_ONCE = 256
MESSAGES_AT_ONCE = 1 << 20
"""Limit on the messages rendered per request, about a second or two of work. A longer conversation is sent alone."""
TIMEOUT_S = 60.0
"""Timeout per ``MESSAGES_AT_ONCE`` messages."""
REPLY_BYTES_MAX = 1 << 30

_Reply = list[Rendered | Refusal]

SPARE = spare_process.SpareProcess()
atexit.register(SPARE.clear)


class UnlearnableDocument(RefusedDocument):
    """The template renders a conversation, but training on the result would teach something wrong."""

    def __init__(self, reason: SkipReason, what: str, *, why: str, fix: str) -> None:
        super().__init__(what, why=why, fix=fix)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class ChatTemplate:
    text: str
    special_tokens: Mapping[str, str]
    """Token text by template variable name, such as ``eos_token``."""
    is_own: bool
    tool_text: str = ""
    """The template named ``tool_use``, which replaces ``text`` for conversations that define tools."""
    is_unlearned: bool = False

    @property
    def may_be_learned(self) -> bool:
        return self.is_own and not self.is_unlearned

    @classmethod
    def of(cls, extra_files: Mapping[str, str], *, end: str | None) -> ChatTemplate:
        """Return a model's template. ``end`` is the end-of-text token from its config. Raises PretrainedError."""
        settings = json.loads(extra_files.get("tokenizer_config.json", "{}"))
        named = json.loads(extra_files.get("special_tokens_map.json", "{}")) | settings
        named = {"eos_token": end} | named
        tokens = {name: _text_of(token) for name, token in named.items() if name.endswith("_token")}
        templates = extra_files.get(TEMPLATE_FILE) or settings.get("chat_template")
        own, tool_text = _named(templates, "default"), _named(templates, "tool_use")
        if (length := max(len(own), len(tool_text))) > TEMPLATE_CHARS_MAX:
            raise unusable(
                "the chat template",
                f"it has {length:,} characters; the limit is {TEMPLATE_CHARS_MAX:,}",
                fix=f"write a shorter one to {TEMPLATE_FILE} in the model's directory",
            )
        special = {name: text for name, text in tokens.items() if text}
        return cls(own or PLAIN_TEMPLATE, special, bool(own), tool_text, settings.get(UNLEARNED) is True)


class Renderer:
    """Renders conversations with one template. Threads take turns. Call ``close`` when done."""

    def __init__(self, template: ChatTemplate, *, ends: Sequence[str], added: Sequence[str] = ()) -> None:
        """``ends`` are the model's special tokens, any of which may end a turn. ``added`` are all its added tokens."""
        self._setup = TemplateSetup(
            template=template.text,
            tool_template=template.tool_text or template.text,
            special_tokens=tuple(template.special_tokens.items()),
            ends=tuple(ends),
            added=tuple(added),
        )
        self._process: subprocess.Popen[bytes] | None = None
        self._asking = threading.Lock()

    def render(self, conversations: Sequence[Conversation]) -> list[Rendered | RefusedDocument]:
        """Render each conversation, or say why it cannot be trained on. Raises DataError if the template hangs."""
        return [item for batch in _batches(conversations) for item in self._render_batch(batch)]

    def prompt(self, conversation: Conversation) -> str:
        """Render ``conversation`` followed by the generation prompt. Raises DataError if the template rejects it."""
        [rendered] = self._render_batch([conversation], "prompt")
        if isinstance(rendered, RefusedDocument):
            raise rendered
        return rendered.samples[0].text

    def probe(self, conversation: Conversation, prompt: bool) -> str:
        """Return the text of ``conversation``, or an empty one if the template rejects it."""
        [rendered] = self._render_batch([conversation], "prompt" if prompt else "text")
        return "" if isinstance(rendered, RefusedDocument) else rendered.samples[0].text

    def use(self, template: ChatTemplate) -> None:
        """Switch to another template of the same model."""
        self._setup = msgspec.structs.replace(
            self._setup, template=template.text, tool_template=template.tool_text or template.text
        )

    def close(self) -> None:
        if self._process is not None:
            SPARE.keep(self._process)
            self._process = None

    def _render_batch(
        self, conversations: list[Conversation], form: Form = "training"
    ) -> list[Rendered | RefusedDocument]:
        limit_s = TIMEOUT_S * max(1.0, sum(map(_messages_for, conversations)) / MESSAGES_AT_ONCE)
        request = RenderRequest(self._setup, conversations, form)
        with self._asking:
            reply = self._ask(msgspec.json.encode(request) + b"\n", limit_s)
        if not reply.endswith(b"\n"):
            raise DataError(
                "the model's chat template did not finish",
                why=f"it took more than {limit_s:.0f} s or {template_process.MEMORY_BYTES >> 30} GiB for "
                f"{len(conversations)} conversations",
                fix=f"repair {TEMPLATE_FILE} in the model's directory, or train on text instead of messages",
            )
        return [
            _refused(result, conversation) if isinstance(result, Refusal) else result
            for result, conversation in zip(
                msgspec.json.decode(reply, type=_Reply), conversations, strict=True
            )
        ]

    def _ask(self, request: bytes, limit_s: float) -> bytes:
        """Send a request and return the reply line. The line is incomplete if the subprocess timed out or died."""
        # A busy process is not in ``_process``, so that it is never passed on with a reply outstanding.
        process, self._process = self._process or SPARE.take() or _start_process(), None
        assert process.stdin is not None
        assert process.stdout is not None
        timer = threading.Timer(limit_s, process.kill)
        timer.start()
        reply = b""
        try:
            with contextlib.suppress(OSError):  # It has died.
                process.stdin.write(request)
                process.stdin.flush()
            reply = process.stdout.readline(REPLY_BYTES_MAX)
        finally:
            timer.cancel()
            if reply.endswith(b"\n"):
                self._process = process
            else:
                spare_process.end(process)
        return reply


def _refused(refusal: Refusal, conversation: Conversation) -> RefusedDocument:
    match refusal.kind:
        case "tool calls":
            return UnlearnableDocument(
                SkipReason.TOOL_CALLS,
                "the model's chat template omits tool calls",
                why="the model would learn to answer without making them",
                fix="choose a model whose template supports these tool calls, or remove them from the data",
            )
        case "role":
            return UnlearnableDocument(
                SkipReason.ROLE,
                f"the model's chat template omits messages with the role {printable_name(refusal.detail)}",
                why="the model would learn to answer messages that it has not seen",
                fix="change the data to roles that the model knows, or choose another model",
            )
        case "no answer":
            return UnlearnableDocument(
                SkipReason.NO_ANSWER,
                "a conversation has no answer to train on",
                why="its answers are empty or have a weight of 0, or the model's chat template omits them",
                fix="see what the model would be trained on: gossamer data show",
            )
    roles = [printable_name(message.role) for message in conversation.messages]
    return RefusedDocument(
        f"the model's chat template refuses a conversation: {refusal.detail}",
        why=f"its roles are {', '.join(roles[:8])}{', ...' if len(roles) > 8 else ''}",
        fix="change the data to roles that the model knows, such as alternating user and assistant",
    )


def _batches(conversations: Sequence[Conversation]) -> Iterator[list[Conversation]]:
    batch: list[Conversation] = []
    messages = 0
    for conversation in conversations:
        more = _messages_for(conversation)
        if batch and (len(batch) == CONVERSATIONS_AT_ONCE or messages + more > MESSAGES_AT_ONCE):
            yield batch
            batch, messages = [], 0
        batch.append(conversation)
        messages += more
    if batch:
        yield batch


def _messages_for(conversation: Conversation) -> int:
    """Estimate the messages rendered for a conversation: its prefix is rendered again for every answer."""
    return len(conversation.messages) ** 2


def _start_process() -> subprocess.Popen[bytes]:
    process = subprocess.Popen(  # noqa: S603 - runs our own module
        module_command(template_process.__name__),
        env=module_environment() | {"OPENBLAS_NUM_THREADS": "1"},
        bufsize=1 << 20,  # Each read may have to wait for another thread to release the interpreter.
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        **DETACHED,  # Ctrl-C in the terminal must not end it. It exits when its input is closed.
    )
    assert process.stdout is not None
    if process.stdout.readline() != template_process.READY:
        process.communicate()
        raise DataError(
            "the process that renders chat templates did not start",
            why=f"it exited with status {process.returncode}",
            fix=f"run it to see the error: {shell.program(sys.executable)} -m {template_process.__name__}",
        )
    return process


def _named(templates: Any, name: str) -> str:
    """Return the template with this name from the ``chat_template`` of a tokenizer's config."""
    if isinstance(templates, list):
        templates = {item.get("name"): item.get("template") for item in templates if isinstance(item, dict)}
    template = (templates if isinstance(templates, dict) else {"default": templates}).get(name)
    return template if isinstance(template, str) else ""


def _text_of(token: Any) -> str:
    text = token.get("content") if isinstance(token, dict) else token
    return text if isinstance(text, str) else ""
