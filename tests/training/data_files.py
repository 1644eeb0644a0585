"""Small data files, and a tokenizer whose tokens are bytes."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from gossamer.training.data.documents import Completion, Conversation, Document, Text, TokenizedDocument


def story(number: int, lines: int = 40) -> str:
    """Return a text in which every line is different."""
    return "".join(
        f"Zeile {line} der Geschichte {number}: früh am Fluß, „so“ – na gut.\n" for line in range(lines)
    )


def write_stories(folder: Path, count: int = 12, encoding: str = "utf-8", newline: str = "\n") -> Path:
    """Create ``folder`` and fill it with text files."""
    folder.mkdir()
    for number in range(count):
        (folder / f"{number}.txt").write_text(story(number), encoding, newline=newline)
    return folder


class ByteEncoder:
    """An encoder whose tokens are bytes. Token 256 ends a document, and prompts are masked out."""

    digest = bytes(32)
    revision = "1"
    vocabulary = 257

    def __init__(self) -> None:
        self.documents = 0
        """The number of documents encoded so far."""

    def close(self):
        pass

    def try_encode(self, documents: Sequence[Document]) -> list[TokenizedDocument]:
        self.documents += len(documents)
        return [self._encoded(document) for document in documents]

    def _encoded(self, document: Document) -> TokenizedDocument:
        match document:
            case Text(text):
                parts = [(text, True)]
            case Completion(prompt, completion):
                parts = [(prompt, False), (completion, True)]
            case Conversation(messages):
                parts = [(message.content, message.role == "assistant") for message in messages]
        tokens = [np.frombuffer(text.encode(), np.uint8) for text, _ in parts]
        learned = np.repeat([learned for _, learned in parts], [len(part) for part in tokens])
        return TokenizedDocument(
            np.append(np.concatenate(tokens).astype(np.int32), np.int32(256)), np.append(learned, True)
        )
