"""Lets a byte-level model read sharded data, with one token for each byte."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from blake3 import blake3

from gossamer.training.data.documents import Conversation, Document, TokenizedDocument, document_bytes


class ByteEncoder:
    """Implements ``Encoder``. A line break surrounds each record, as when they are concatenated."""

    vocabulary = 256
    revision = ""

    def __init__(self, *, has_records: bool) -> None:
        self._separator = b"\n" if has_records else b""
        self.digest = blake3(b"bytes" + self._separator).digest()

    def try_encode(self, documents: Sequence[Document]) -> list[TokenizedDocument]:
        return [self._encode(document) for document in documents]

    def close(self) -> None:
        """There is nothing to release."""

    def _encode(self, document: Document) -> TokenizedDocument:
        if isinstance(document, Conversation):
            document = replace(document, messages=tuple(each for each in document.messages if each.train))
        text = self._separator + document_bytes(document) + self._separator
        return TokenizedDocument(np.frombuffer(text, np.uint8).astype(np.int32), np.ones(len(text), np.bool_))
