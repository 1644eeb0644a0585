"""Document types and the tokenizer interface, kept apart so that file readers and tokenizers stay independent."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError


class DataError(GossamerError):
    """The training data are missing, unreadable or do not match the run spec."""


class RefusedDocument(DataError):
    """The model's chat template rejected a document."""


@dataclass(frozen=True, slots=True)
class Text:
    """Plain text. The loss covers all of it."""

    text: str
    ends: bool = True
    """False if the text was cut here and continues in another document."""


class ChatMessage(NamedTuple):
    role: str
    """``system``, ``user``, ``assistant``, or another role that the chat template supports."""
    content: str


@dataclass(frozen=True, slots=True)
class Conversation:
    """A chat. The loss covers only the assistant's messages."""

    messages: tuple[ChatMessage, ...]


@dataclass(frozen=True, slots=True)
class Completion:
    """A prompt and its completion. The loss covers only the completion."""

    prompt: str
    completion: str


Document: TypeAlias = Text | Conversation | Completion


def document_bytes(document: Document) -> bytes:
    """Return the bytes that a byte-level model sees for ``document``."""
    match document:
        case Text(text):
            return text.encode()
        case Completion(prompt, completion):
            return (prompt + completion).encode()
        case Conversation(messages):
            return "".join(f"{message.role}: {message.content}\n" for message in messages).encode()


class TokenizedDocument(NamedTuple):
    """A tokenized document, including the end-of-text token if the model has one."""

    tokens: NDArray[np.int32]
    loss_mask: NDArray[np.bool_]
    """True for each token that the model is trained to predict."""


class Encoder(Protocol):
    @property
    def digest(self) -> bytes:
        """BLAKE3 hash of everything that affects tokenization. Equal digests imply equal tokens."""

    @property
    def vocabulary(self) -> int:
        """An exclusive upper bound on token ids."""

    def encode(self, documents: Sequence[Document]) -> list[TokenizedDocument]:
        """Tokenize each document. Raises RefusedDocument if the chat template rejects one."""
