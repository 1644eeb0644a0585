"""A sample of bounded size from which the lengths of all documents can be estimated, including the rare long ones."""

import heapq
import random
from collections.abc import Iterator

from gossamer.training.data.documents import Document, document_bytes

DOCUMENTS_MIN, DOCUMENTS_MAX, BYTES_MAX = 16, 1000, 2 << 20
"""The limits of each of the two parts of the sample."""
EXCERPT_CHARACTERS = 512


class LengthSample:
    """Keeps the longest documents, and a uniform sample of the others."""

    def __init__(self) -> None:
        self.count = self.bytes = 0
        self._longest, self._others = _Highest(), _Highest()
        self._random = random.Random(0)

    def add(self, document: Document) -> int:
        """Return its size in bytes."""
        self.count += 1
        size = len(document_bytes(document))
        self.bytes += size
        for _, number, other_size, other in self._longest.add((size, self.count, size, document)):
            self._others.add((self._random.random(), number, other_size, other))
        return size

    def weighted(self) -> list[tuple[Document, int]]:
        """Return the sampled documents, each with the number of documents that it stands for."""
        longest, others = self._longest.entries, self._others.entries
        each, extra = divmod(self.count - len(longest), max(1, len(others)))
        return [(entry[-1], 1) for entry in longest] + [
            (entry[-1], each + (index < extra)) for index, entry in enumerate(others)
        ]

    def excerpts(self, count: int) -> Iterator[str]:
        """Yield about ``count`` evenly spaced parts of the sample. Each document counts as often as it stands for."""
        sample = [(document_bytes(document).decode(), weight) for document, weight in self.weighted()]
        distance = max(EXCERPT_CHARACTERS, sum(len(text) * weight for text, weight in sample) // count)
        position = 0
        for text, weight in sample:
            while position < len(text) * weight:
                start = position // weight // EXCERPT_CHARACTERS * EXCERPT_CHARACTERS
                yield text[start : start + EXCERPT_CHARACTERS]
                position += distance
            position -= len(text) * weight


_Entry = tuple[float, int, int, Document]
"""A priority, a unique number, a size in bytes, and the document."""


class _Highest:
    def __init__(self) -> None:
        self.entries: list[_Entry] = []
        self._bytes = 0
        self._floor = -1.0

    def add(self, entry: _Entry) -> list[_Entry]:
        """Add ``entry``, and return the entries with the lowest priorities that no longer fit."""
        if entry[0] <= self._floor:
            return [entry]
        heapq.heappush(self.entries, entry)
        self._bytes += entry[2]
        dropped = []
        while len(self.entries) > (DOCUMENTS_MIN if self._bytes > BYTES_MAX else DOCUMENTS_MAX):
            dropped.append(heapq.heappop(self.entries))
            self._floor, _, size, _ = dropped[-1]
            self._bytes -= size
        return dropped
