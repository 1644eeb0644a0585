"""The subprocess that renders chat templates.

A template is a Jinja program and may come from the network. transformers sandboxes it; this process
additionally limits its memory, and ``training.models.templates.chat_templates`` can kill it on a timeout. It does not
import torch, so it starts within a second.

Each line of stdin is a JSON ``RenderRequest``. Each reply is one line: a list with a ``Rendered`` or a ``Refusal``
for each conversation.
"""

import functools
import sys
from datetime import datetime, tzinfo
from typing import Literal

import msgspec

from gossamer.common.imports import large_imports
from gossamer.common.system.processes import limit_memory
from gossamer.training.data.documents import Conversation
from gossamer.training.models.templates.conversation_text import (
    ConversationFormatter,
    Refusal,
    Rendered,
    RenderJinja,
)

MEMORY_BYTES = 1 << 30
"""Memory limit for a template, on systems that can enforce it."""

READY = b"ready\n"

Form = Literal["training", "text", "prompt"]
"""The text with its answers located, the text alone, or the text followed by the generation prompt."""


class TemplateSetup(msgspec.Struct, frozen=True):
    template: str
    tool_template: str
    """The template for conversations that define tools."""
    special_tokens: tuple[tuple[str, str], ...]
    ends: tuple[str, ...]
    """Tokens that may end a turn."""
    added: tuple[str, ...]
    """The tokenizer's added tokens, whether special or not."""


class RenderRequest(msgspec.Struct, frozen=True):
    setup: TemplateSetup
    conversations: list[Conversation]
    form: Form


def main() -> None:
    with large_imports():
        from transformers.utils import chat_template_utils

    # Freeze the date, or a template that prints it would tokenize differently every day.
    chat_template_utils.datetime = FixedDate
    limit_memory(MEMORY_BYTES)
    sys.stdout.buffer.write(READY)
    sys.stdout.buffer.flush()
    for line in sys.stdin.buffer:
        request = msgspec.json.decode(line, type=RenderRequest)
        answer = _answer(request, chat_template_utils.render_jinja_template)
        sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
        sys.stdout.buffer.flush()


class FixedDate(datetime):
    @classmethod
    def now(cls, tz: tzinfo | None = None) -> FixedDate:
        return cls(2026, 1, 1, tzinfo=tz)


def _answer(request: RenderRequest, render: RenderJinja) -> list[Rendered | Refusal]:
    plain, with_tools = _formatters(request.setup, render)
    results: list[Rendered | Refusal] = []
    for conversation in request.conversations:
        formatter = with_tools if conversation.tools else plain
        try:
            result = (
                formatter.format(conversation)
                if request.form == "training"
                else formatter.text(conversation, prompt=request.form == "prompt")
            )
            msgspec.json.encode(result)  # Fails if decoded tool arguments contain a lone surrogate.
        except Exception as error:  # A template can raise anything.
            result = Refusal(
                "error", (str(error) or type(error).__name__)[:300].encode(errors="replace").decode()
            )
        results.append(result)
    return results


@functools.lru_cache(maxsize=1)
def _formatters(setup: TemplateSetup, render: RenderJinja) -> list[ConversationFormatter]:
    return [
        ConversationFormatter(
            template, render, variables=dict(setup.special_tokens), ends=setup.ends, added=setup.added
        )
        for template in (setup.template, setup.tool_template)
    ]


if __name__ == "__main__":
    main()
