"""The parameters and replies of a chat or a sample, on the command line or the control socket."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from gossamer.node.params import Params

MESSAGES_MAX = 1 << 14
QUESTIONS_MAX = 300
CONTEXT_MIN, CONTEXT_MAX = 8, 1 << 20
SEED_MAX = (1 << 63) - 1


class Message(Params, frozen=True):
    role: Literal["system", "user", "assistant"]
    content: str


class Chat(Params, frozen=True, omit_defaults=True):
    """``chat`` -> any number of ChatPart, then ChatReply: generate the assistant's next message.

    A request without messages only checks that the model can chat.
    """

    messages: Annotated[tuple[Message, ...], Meta(max_length=MESSAGES_MAX)] = ()
    which: Literal["anchor", "live", "best", "base"] | None = None
    """None means the merge that an export has, or the live weights before the first. ``base`` is the initial model."""
    temperature: Annotated[float, Meta(ge=0, le=10)] | None = None
    """None means the temperature that the model recommends."""
    max_tokens: Annotated[int, Meta(ge=1)] | None = None
    context: Annotated[int, Meta(ge=CONTEXT_MIN, le=CONTEXT_MAX)] | None = None
    seed: Annotated[int, Meta(ge=0, le=SEED_MAX)] | None = None
    think: bool | None = None
    """The chat template's ``enable_thinking``. None means the prompt that the model was trained on."""
    raw: bool = False
    """Continue the last message as plain text, without the chat template."""


class Sample(Params, frozen=True, omit_defaults=True):
    """``sample`` -> {text, cpu_s, question, which}: generate up to ``count`` bytes, and report the CPU time used.

    In a run on conversations, ``text`` answers ``question``, which is ``prompt`` or a default. In other runs, or
    with ``raw``, it continues ``prompt`` and ``question`` is None.
    """

    prompt: str = ""
    count: Annotated[int, Meta(ge=1, le=65536)] = 400
    temperature: Annotated[float, Meta(ge=0, le=10)] = 0.8
    which: Literal["anchor", "live", "best", "base"] | None = None
    """None means the same as in ``Chat``."""
    raw: bool = False


class AnswerAll(Params, frozen=True):
    """``answer_all`` -> BothAnswers: let the base model and the weights answer the questions of a ballot."""

    questions: Annotated[list[str], Meta(min_length=1, max_length=QUESTIONS_MAX)]
    which: Literal["anchor", "live", "best"] | None = None


class BothAnswers(msgspec.Struct, frozen=True):
    first: list[str]
    second: list[str]
    weights: str = ""
    """The hash of the second model's weights, if it is a run's."""


class ChatPart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    text: str = ""
    """The next piece of the answer."""
    dropped: int = 0
    """In the first part, the number of old messages after the system prompt that did not fit in the context."""
    which: Literal["anchor", "live", "best", "base"] | None = None
    """In the first part, as in ChatReply."""


class ChatReply(msgspec.Struct, frozen=True, kw_only=True):
    text: str = ""
    finish_reason: Literal["stop", "length", "context"] = "stop"
    """Whether the model ended its turn, reached ``max_tokens`` or filled the context."""
    tokens: int = 0
    prompt_tokens: int = 0
    dropped: int = 0
    context: int
    which: Literal["anchor", "live", "best", "base"] | None = None
    """The weights that answered; None for a model that is not a run's."""
