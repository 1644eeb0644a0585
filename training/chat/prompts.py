"""Turns a conversation into a prompt that fits the model's context."""

import bisect
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from gossamer.common.errors import GossamerError
from gossamer.training.chat.sampling import Sampling, generation_settings
from gossamer.training.data.documents import ChatMessage, RefusedDocument
from gossamer.training.models.description import positions_of, trained_context
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates.conversation_text import QUESTION
from gossamer.training.models.templates.prompt_style import PromptStyle
from gossamer.training.models.templates.traced_text import THINK_START
from gossamer.training.tokens.tokenization import ModelEncoder

CONTEXT_DEFAULT = 4096
"""The context of a chat unless the user chooses one. It bounds the memory of the key-value cache."""
ANSWER_SHARE = 1 / 4
"""Old turns are dropped to leave this share of the context for the answer."""


class ChatError(GossamerError):
    """The model cannot answer this conversation."""


@dataclass(frozen=True, slots=True)
class Prompt:
    tokens: list[int]
    stop_tokens: frozenset[int]
    context: int
    """The most tokens that the prompt and the answer may have together."""
    dropped: int
    """The number of messages after the system prompt that were left out to make room."""


class Markup(NamedTuple):
    """The text that a chat template puts around the messages."""

    before_question: str
    before_answer: str
    after_answer: str
    """From the end of an answer to the next question."""
    ends: frozenset[int]


class ChatFormat:
    """A model's tokenizer, chat template and recommended sampling. Thread-safe. Call ``close`` when done."""

    def __init__(
        self,
        pretrained: Pretrained,
        *,
        is_chat_run: bool = False,
        may_continue: bool = False,
        style: PromptStyle | None = None,
    ) -> None:
        """Without a ``style``, prompts are the template's own. Raises GossamerError.

        With ``may_continue``, any model that knows no conversations continues text, as one from scratch does.
        """
        self._encoder = ModelEncoder(pretrained)
        self._encoder.ask_in(style)
        self._lock = threading.Lock()
        self.tokenizer = self._encoder.tokenizer
        self.template = self._encoder.template
        self._trained_context = trained_context(pretrained)
        self.knows_conversations = is_chat_run or self.template.may_be_learned
        may_continue = may_continue or bool(self._trained_context) or self.template.is_unlearned
        self.continues_text = may_continue and not self.knows_conversations
        """True for a model that has seen only text. Its prompt is the last message, as plain text."""
        self.sampling = Sampling.of(generation_settings(pretrained), self.tokenizer.get_vocab_size())
        self.text_ends = self.sampling.ends.union(self._encoder.end_of_text())
        """The tokens that end a plain text."""
        self._positions = positions_of(pretrained)
        added = self.tokenizer.get_added_tokens_decoder().values()
        self._special = [token.content for token in added if token.special]

    def close(self) -> None:
        self._encoder.close()

    @property
    def can_switch_thinking(self) -> bool:
        return "enable_thinking" in self.template.text

    @property
    def least_thinking(self) -> bool | None:
        return False if self.can_switch_thinking else None

    @property
    def always_thinks(self) -> bool:
        """True if every prompt ends within a thinking block. Raises ChatError."""
        tokens = self.prompt([QUESTION], context=1 << 20, max_tokens=1, think=self.least_thinking).tokens
        return bool(self.tokenizer.decode(tokens, skip_special_tokens=False).rstrip().endswith(THINK_START))

    def markup(self, think: bool | None) -> Markup:
        """Raises ChatError if the template refuses a conversation, or changes its messages."""
        turns = [ChatMessage(role, f"MESSAGE{at}") for at, role in enumerate(("user", "assistant", "user"))]
        first, second = (
            self.prompt(turns[:count], context=1 << 20, max_tokens=1, think=think) for count in (1, 3)
        )
        opening, follow_up = (
            re.split(r"MESSAGE\d", self.tokenizer.decode(each.tokens, skip_special_tokens=False))
            for each in (first, second)
        )
        if (len(opening), len(follow_up)) != (2, 4):
            raise ChatError("the chat template does not contain each message once")
        return Markup(opening[0], opening[1], follow_up[2], first.stop_tokens)

    def beginning(self, text: str) -> list[int]:
        """Return the tokens of a plain text that begins with ``text``."""
        # A tokenizer may drop white space, but the model needs at least one token.
        return self._encoder.beginning(text) or [min(self.text_ends, default=0)]

    def context(self, wanted: int | None) -> int:
        """Return the context length to use. Raises ChatError if the model does not support ``wanted``."""
        if wanted is not None and self._positions is not None and wanted > self._positions:
            raise ChatError(
                f"this model supports a context of at most {self._positions:,} tokens",
                why="it has not been trained on later positions",
                fix=f"pass --context {self._positions} or less",
            )
        return wanted or min(CONTEXT_DEFAULT, self._trained_context or self._positions or CONTEXT_DEFAULT)

    def prompt(
        self,
        messages: Sequence[ChatMessage],
        *,
        context: int,
        max_tokens: int | None,
        think: bool | None = None,
        raw: bool = False,
    ) -> Prompt:
        """Return the prompt for the answer to ``messages``, without the oldest turns if they do not fit.

        The system prompt and the last user message are always kept. Raises ChatError if they alone do not fit.
        ``think`` is the template's ``enable_thinking``. With ``raw``, any model continues the last message.
        """
        if think is not None and not self.can_switch_thinking:
            raise ChatError(
                "this model's reasoning cannot be turned on or off",
                why="its chat template has no variable enable_thinking",
                fix="leave out --think and --no-think",
            )
        system = [message for message in messages[:1] if message.role == "system"]
        turns = [self._without_reasoning(message) for message in messages[len(system) :]]
        starts = [0, *(index for index, message in enumerate(turns) if index and message.role == "user")]
        limit = context - min(max_tokens or context, max(1, int(ANSWER_SHARE * context)))
        continues = raw or self.continues_text
        tokens_of = self._text_tokens if continues else partial(self._tokens, think=think)
        with self._lock:
            dropped, tokens = 0, tokens_of([*system, *turns])
            if len(tokens) > limit and len(starts) > 1:
                fitting = bisect.bisect_left(
                    starts[:-1],
                    True,
                    key=lambda start: len(tokens_of([*system, *turns[start:]])) <= limit,
                )
                dropped = starts[fitting]
                tokens = tokens_of([*system, *turns[dropped:]])
            if not continues:
                self._check_question([*system, *turns[dropped:]], tokens, think)
            stop_tokens = (
                self.text_ends if continues else self.sampling.ends.union(self._encoder.end_of_turn())
            )
        if len(tokens) >= context:
            can_grow = self._positions is None or len(tokens) < self._positions
            raise ChatError(
                f"the message is too long: the prompt has {len(tokens):,} tokens",
                why=f"the prompt and the answer must fit in a context of {context:,} tokens",
                fix=["shorten it", "or pass a larger --context" if can_grow else ""],
            )
        return Prompt(tokens, stop_tokens, context, dropped)

    def _text_tokens(self, messages: Sequence[ChatMessage]) -> list[int]:
        return self.beginning(messages[-1].content or "")

    def _tokens(self, messages: Sequence[ChatMessage], think: bool | None) -> list[int]:
        try:
            return self._encoder.prompt(PromptStyle(enable_thinking=think).conversation(*messages))
        except RefusedDocument as error:
            has_system = messages[0].role == "system"
            fix = "try without a system prompt" if has_system else "start a new conversation"
            raise ChatError(error.what, why=error.why, fix=fix) from error

    def _check_question(self, messages: list[ChatMessage], tokens: list[int], think: bool | None) -> None:
        """A template may rewrite the last question, but a longer one must give another prompt."""
        for at in [at for at, each in enumerate(messages) if each.role == "user"][-1:]:
            messages[at] = ChatMessage("user", f"{messages[at].content} a b")
            if self._tokens(messages, think) == tokens:
                raise ChatError(
                    "the model's chat template leaves out the question",
                    why="the prompt is the same whatever is asked",
                    fix=[
                        "correct the model's chat_template.jinja",
                        "or do without it: gossamer sample --raw TEXT",
                    ],
                )

    def _without_reasoning(self, message: ChatMessage) -> ChatMessage:
        """Keep only the text after an answer's last special token, which is where a model's reasoning ends."""
        if message.role != "assistant":
            return message
        text = message.content or ""
        end = max((text.rfind(token) + len(token) for token in self._special if token in text), default=0)
        return ChatMessage(message.role, text[end:])
