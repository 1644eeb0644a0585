"""What a run of a language model learns from: documents, and the tokens that a model's tokenizer makes of them.

Owns the vocabulary between those who read files and those who know a model's tokenizer and chat template. Reads
nothing and knows no library.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError


class DataError(GossamerError):
    """What a run learns from is missing, unreadable or not what its spec says."""


class RefusedDocument(DataError):
    """A document that a model's chat template has no text for."""


@dataclass(frozen=True, slots=True)
class Text:
    """All of it is learned."""

    text: str
    ends: bool = True
    """Whether the text ends there, and was not cut."""


class Message(NamedTuple):
    """One turn of a conversation."""

    role: str
    """``system``, ``user`` or ``assistant``, or another that the model's chat template knows."""
    content: str


@dataclass(frozen=True, slots=True)
class Conversation:
    """Only what the assistant says is learned."""

    messages: tuple[Message, ...]


@dataclass(frozen=True, slots=True)
class Completion:
    """Only the completion is learned."""

    prompt: str
    completion: str


Document: TypeAlias = Text | Conversation | Completion


def plain(document: Document) -> bytes:
    """A document as a model of bytes reads it."""
    match document:
        case Text(text):
            return text.encode()
        case Completion(prompt, completion):
            return (prompt + completion).encode()
        case Conversation(messages):
            return "".join(f"{message.role}: {message.content}\n" for message in messages).encode()


class Encoded(NamedTuple):
    """A document as tokens, the end of the text among them where the model has a token for it."""

    tokens: NDArray[np.int32]
    learned: NDArray[np.bool_]
    """For each token, whether the model learns to tell it from those before."""


class Encoder(Protocol):
    """A model's tokenizer and chat template."""

    @property
    def digest(self) -> bytes:
        """BLAKE3 of all that tokens depend on: equal where every document gives the same tokens."""

    @property
    def vocabulary(self) -> int:
        """Tokens are numbers below this."""

    def encode(self, documents: Sequence[Document]) -> list[Encoded]:
        """The tokens of each document. Raises RefusedDocument for one that the chat template refuses."""
