"""Makes a chat template's generation prompt match the answers that a model was trained on.

A reasoning model's template writes one opening before a stored answer, and often another when it asks for one: an open
thinking block, for example, although the data has no reasoning. Chat and all exports use the template that
``trained_template`` returns. Training always uses the original.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from gossamer.training.data.documents import ChatMessage, Conversation
from gossamer.training.models.templates.answer_spans import PLACEHOLDER
from gossamer.training.models.templates.conversation_text import ANSWER, CALL, QUESTION, RESULT
from gossamer.training.models.templates.traced_text import THINK_END, THINK_START

type Render = Callable[[Conversation, bool], str]
"""Renders a conversation, with the generation prompt if the second argument is true. A refusal gives no text."""
type _History = tuple[ChatMessage, ...]

_MENTIONS_REASONING = re.compile("think|thought|reason", re.IGNORECASE)
_INSTRUCTION = "Report the weather."
_REASONED_ANSWERS = (
    ChatMessage("assistant", "No.", reasoning=PLACEHOLDER),
    ChatMessage("assistant", f"{THINK_START}\n{PLACEHOLDER}\n{THINK_END}\n\nNo."),
)


class PromptStyle(msgspec.Struct, frozen=True):
    """How most of the trained answers begin."""

    reasons: bool = False
    enable_thinking: bool | None = None
    """The value in the records' ``chat_template_kwargs``, if it has any effect."""

    def conversation(self, *messages: ChatMessage) -> Conversation:
        options = {"enable_thinking": self.enable_thinking}
        return Conversation(
            messages, template_kwargs=None if self.enable_thinking is None else json.dumps(options)
        )


class _Signs(NamedTuple):
    heads: tuple[str, str]
    """The text before the first message, if that is a question and if it is a system message."""
    opening: str
    """The text between a question and its answer."""


def style_of(template: str, render: Render, texts: Iterable[str]) -> PromptStyle | None:
    """Return the style of most of the training ``texts``, or None if there is nothing to choose."""
    if not _MENTIONS_REASONING.search(template):
        return None
    signs = {}
    for style in (PromptStyle(reasons, value) for value in (None, False, True) for reasons in (False, True)):
        (head, _, opening), (system_head, _, _) = (
            _before_answer(render, style, history).partition(QUESTION.content or "")
            for history in ((QUESTION,), (ChatMessage("system", _INSTRUCTION), QUESTION))
        )
        if opening.strip():
            signs[style] = _Signs((head, system_head.partition(_INSTRUCTION)[0]), opening.rstrip())
    votes = Counter(filter(None, (_style_of_text(text, signs) for text in texts)))
    return max(votes, key=votes.__getitem__, default=None)


def _style_of_text(text: str, signs: dict[PromptStyle, _Signs]) -> PromptStyle | None:
    """Prefer the longest match. Templates drop earlier reasoning, so only the last answer counts."""
    last = max((text.rfind(each.opening) for each in signs.values()), default=0)
    scores = {
        style: (max(len(head) * text.startswith(head) for head in heads), len(opening))
        for style, (heads, opening) in signs.items()
        if opening in text and text.rfind(opening) + len(opening) > last
    }
    return max(scores, key=scores.__getitem__, default=None)


def trained_template(
    template: str, render: Render, tokenize: Callable[[str], list[int]], style: PromptStyle
) -> str:
    """Return ``template``, changed if necessary so that its prompts are prefixes of conversations in ``style``.

    A caller whose ``enable_thinking`` asks for the other style gets the original prompt.
    """
    if not _MENTIONS_REASONING.search(template):
        return template
    name = f"trained_opening_{template.count('set trained_opening')}"  # An export may be tuned again.
    lines = (
        []
        if style.enable_thinking is None
        else [f"set enable_thinking = {json.dumps(style.enable_thinking)}"]
    )
    for history in ((QUESTION,), (QUESTION, CALL, RESULT)):
        closed, prompt = (render(style.conversation(*history), asks) for asks in (False, True))
        trained, asked = _before_answer(render, style, history), tokenize(prompt)
        if closed and trained.startswith(closed) and tokenize(trained + PLACEHOLDER)[: len(asked)] != asked:
            opening = trained.removeprefix(closed).rstrip(" ")  # A space belongs to the answer's first token.
            lines += [
                f"if add_generation_prompt and messages and messages[-1]['role'] == '{history[-1].role}'",
                f"set {name} = {json.dumps(opening, ensure_ascii=False)}",
                "set add_generation_prompt = false",
                "endif",
            ]
    if not lines:
        return template
    agrees = "enable_thinking" if style.reasons else "not enable_thinking"
    prologue = _statements(
        f'set {name} = ""', f"if enable_thinking is not defined or {agrees}", *lines, "endif"
    )
    return prologue + template.removesuffix("\n") + "{{ " + name + " }}"


def for_llama_cpp(template: str, style: PromptStyle | None) -> str:
    """llama.cpp always sets ``enable_thinking``, so there it may only turn trained reasoning off."""
    if style is None or "enable_thinking" not in template:
        return template
    unset = "set enable_thinking = not_defined"
    return (
        _statements("if enable_thinking", unset, "endif") if style.reasons else _statements(unset)
    ) + template


def _before_answer(render: Render, style: PromptStyle, history: _History) -> str:
    """Return the training text before an answer's first word, or nothing if the template cannot write this style."""
    answers = _REASONED_ANSWERS if style.reasons else (ANSWER,)
    texts = (render(style.conversation(*history, answer), False) for answer in answers)
    return next((text.rpartition(PLACEHOLDER)[0] for text in texts if PLACEHOLDER in text), "")


def _statements(*lines: str) -> str:
    return "".join(f"{{%- {line} %}}\n" for line in lines)
