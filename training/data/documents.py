"""Document types and the tokenizer interface, kept apart so that file readers and tokenizers stay independent."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossamer.common.errors import GossamerError

DECODE_TOKENS = (
    "token ids cannot be read: pass the original text, or decode them with the tokenizer that wrote them"
)


class DataError(GossamerError):
    """The training data are missing, unreadable or do not match the run spec."""

    settings: tuple[str, ...] = ("data_path", "columns", "part")


class RefusedDocument(DataError):
    """The model's chat template rejected a document."""


@dataclass(frozen=True, slots=True)
class Text:
    """Plain text. The loss covers all of it."""

    text: str
    ends: bool = True
    """False if the text was cut here and continues in another document."""


class ToolCall(NamedTuple):
    name: str
    arguments: str
    """JSON text, normally of an object. Arguments that the file gave as a string are kept verbatim."""
    id: str | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the call as chat templates expect it, with the arguments decoded if they are a JSON object."""
        try:
            decoded = json.loads(self.arguments)
        except ValueError, RecursionError:
            decoded = None
        arguments = decoded if isinstance(decoded, dict) else self.arguments
        call = {"type": "function", "function": {"name": self.name, "arguments": arguments}}
        return call if self.id is None else call | {"id": self.id}


class ChatMessage(NamedTuple):
    role: str
    """``system``, ``user``, ``assistant``, ``tool``, or another role that the chat template supports."""
    content: str | None
    """None only in an assistant's message that has tool calls or reasoning."""
    tool_calls: tuple[ToolCall, ...] = ()
    reasoning: str | None = None
    name: str | None = None
    """The speaker or, in a tool result, the tool."""
    tool_call_id: str | None = None
    train: bool = True
    """False for an assistant's message that is only context, such as one with a weight of 0."""

    @property
    def is_trained(self) -> bool:
        return self.role == "assistant" and self.train

    def as_dict(self) -> dict[str, Any]:
        """Return the message in the format of transformers, without ``train`` and without unset fields."""
        optional = {
            "tool_calls": [call.as_dict() for call in self.tool_calls],
            "reasoning_content": self.reasoning,
            "name": self.name,
            "tool_call_id": self.tool_call_id,
        }
        return {"role": self.role, "content": self.content} | {k: v for k, v in optional.items() if v}


@dataclass(frozen=True, slots=True)
class Conversation:
    """A chat. The loss covers only the assistant's messages, except those that are marked as context."""

    messages: tuple[ChatMessage, ...]
    tools: str | None = None
    """JSON text of the list of tool definitions. Documents are hashable, so they hold no lists or dicts."""
    template_kwargs: str | None = None
    """JSON text of an object with more variables for the chat template, such as ``enable_thinking``."""


@dataclass(frozen=True, slots=True)
class Completion:
    """A prompt and its completion. The loss covers only the completion."""

    prompt: str
    completion: str


type Document = Text | Conversation | Completion


def document_bytes(document: Document) -> bytes:
    """Return the bytes that a byte-level model sees for ``document``. Their hash decides the held-out split."""
    match document:
        case Text(text):
            return text.encode()
        case Completion(prompt, completion):
            return (prompt + completion).encode()
        case Conversation(messages, tools):
            return ((f"tools: {tools}\n" if tools else "") + "".join(map(message_line, messages))).encode()


def message_line(message: ChatMessage) -> str:
    reasoning = f"<think>{message.reasoning}</think>" if message.reasoning else ""
    calls = "".join(f"<call>{call.name}({call.arguments})</call>" for call in message.tool_calls)
    return f"{message.role}: {reasoning}{message.content or ''}{calls}\n"


class TokenizedDocument(NamedTuple):
    """A tokenized document, including the end-of-text token if the model has one."""

    tokens: NDArray[np.int32]
    loss_mask: NDArray[np.bool_]
    """True for each token that the model is trained to predict."""
    earlier: tuple[TokenizedDocument, ...] = ()
    """Beginnings of a conversation, which train the reasoning that the chat template omits from earlier turns."""
    ignored: tuple[str, ...] = ()
    """The fields that the chat template does not use."""
    is_chat: bool = False
    """True if the document is in the format of the chat template."""
    start_tokens: int = 0
    """In a plain text, the number of tokens that the tokenizer has put before it."""

    @property
    def sequences(self) -> tuple[TokenizedDocument, ...]:
        return (*self.earlier, self)

    @property
    def length(self) -> int:
        """The context that the document needs to be trained whole."""
        return max(len(sequence.tokens) for sequence in self.sequences)


class Encoder(Protocol):
    @property
    def digest(self) -> bytes:
        """BLAKE3 hash of the tokenizer and its options. Equal digests and revisions imply equal tokens."""

    @property
    def vocabulary(self) -> int:
        """An exclusive upper bound on token ids."""

    @property
    def revision(self) -> str:
        """Changes when some documents may get other tokens although ``digest`` is the same."""

    def close(self) -> None:
        """Release what the last documents needed. The encoder stays usable."""

    def try_encode(self, documents: Sequence[Document]) -> Sequence[TokenizedDocument | RefusedDocument]:
        """Tokenize each document, or return the reason why it cannot be trained on. Raises DataError."""
