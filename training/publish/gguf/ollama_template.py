"""Translates a chat template into the Go template language that Ollama uses.

Jinja cannot be translated in general. Instead, conversations of placeholders are rendered, and the text between
the placeholders becomes the Go template. Further conversations check that this reproduces the original. Tools
and reasoning are not translated.
"""

import json
import re
from collections.abc import Callable
from typing import NamedTuple

from gossamer.training.data.documents import ChatMessage, Conversation, RefusedDocument

SYSTEM = "GossamerSystemMessage"
CHECKED_TURNS = 4

Render = Callable[[Conversation], str]
"""Returns a conversation's text with the generation prompt. Raises RefusedDocument."""

_PLACEHOLDER = re.compile(r"GossamerMessage\d+\.")


class _Separators(NamedTuple):
    """The text around the messages of a prompt. Any of it may contain the system message."""

    before_only_question: str
    before_first_question: str
    before_question: str
    before_last_question: str
    before_answer: str
    after_last_question: str

    def prompt(self, questions: int) -> str:
        """Return the text that the Go template yields for ``placeholder_conversation(questions)``."""
        texts = [message.content for message in placeholder_conversation(questions).messages]
        before = [self.before_answer if number % 2 else self.before_question for number in range(len(texts))]
        before[-1] = self.before_last_question
        before[0] = self.before_first_question if questions > 1 else self.before_only_question
        return (
            "".join(f"{gap}{text}" for gap, text in zip(before, texts, strict=True))
            + self.after_last_question
        )


def placeholder_conversation(questions: int, *, system: bool = False) -> Conversation:
    """Return alternating questions and answers that end with a question."""
    turns = [
        ChatMessage("assistant" if number % 2 else "user", f"GossamerMessage{number}.")
        for number in range(2 * questions - 1)
    ]
    return Conversation((ChatMessage("system", SYSTEM), *turns) if system else tuple(turns))


def ollama_template(render: Render) -> str | None:
    """Return the Go template that yields the same prompts as ``render``, or None if they are too irregular."""
    try:
        plain = _separators(render, system=False)
    except RefusedDocument:
        return None
    if plain is None:
        return None
    try:
        with_system = _separators(render, system=True)
    except RefusedDocument:
        with_system = plain
    if with_system is None:
        return None
    if not any(SYSTEM in text for text in with_system):  # The model has no system role.
        with_system = plain._replace(
            before_only_question=f"{plain.before_only_question}{SYSTEM}\n\n",
            before_first_question=f"{plain.before_first_question}{SYSTEM}\n\n",
        )
    pairs = zip(with_system, plain, strict=True)
    return _go_template(_Separators(*(_either("$.System", *map(_actions, pair)) for pair in pairs)))


def _separators(render: Render, *, system: bool) -> _Separators | None:
    prompts = {n: render(placeholder_conversation(n, system=system)) for n in range(1, CHECKED_TURNS + 1)}
    match _PLACEHOLDER.split(prompts[1]), _PLACEHOLDER.split(prompts[3]):
        case [only, end], [first, answer, question, _, last, _]:
            found = _Separators(only, first, question, last, answer, end)
            return found if all(found.prompt(n) == text for n, text in prompts.items()) else None
    return None


def _go_template(actions: _Separators) -> str:
    first = _either("$last", actions.before_only_question, actions.before_first_question)
    later = _either("$last", actions.before_last_question, actions.before_question)
    lines = [
        "{{- $first := true }}",
        "{{- range $index, $message := .Messages }}",
        "{{- $last := eq (len (slice $.Messages $index)) 1 }}",
        '{{- if eq .Role "user" }}',
        "{{- if $first }}" + first,
        "{{- else }}" + later,
        "{{- end }}{{ .Content }}{{ $first = false }}",
        "{{- if $last }}" + actions.after_last_question + "{{ end }}",
        '{{- else if eq .Role "assistant" }}' + actions.before_answer + "{{ .Content }}",
        "{{- end }}",
        "{{- end }}",
    ]
    return "\n".join(lines)


def _actions(text: str) -> str:
    """Return actions that print ``text``. In a string constant, nothing acts as template or Modelfile syntax."""
    constants = (
        "{{ " + json.dumps(part, ensure_ascii=False) + " }}" if part else "" for part in text.split(SYSTEM)
    )
    return "{{ $.System }}".join(constants)


def _either(condition: str, if_true: str, if_false: str) -> str:
    if if_true == if_false:
        return if_true
    return "{{ if " + condition + " }}" + if_true + "{{ else }}" + if_false + "{{ end }}"
