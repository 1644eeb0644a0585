"""Recognizes withdrawn text by fingerprints that do not reveal it, and cuts it out of documents. No I/O.

A plain text is covered with windows of folded letters. Every window of another text is looked up, so a copy is found
wherever it begins, and however its lines are wrapped. A conversation is known by its exchanges.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from gossamer.training.data.documents import (
    Completion,
    Conversation,
    Document,
    Text,
    document_bytes,
    message_line,
)
from gossamer.training.data.folding import folded, on_one_line, origins
from gossamer.training.data.splits.overlap import Span, hash_of

WINDOW = 64
"""In letters. It is a power of two, because the hashes of windows are built by doubling."""
LINE_MIN = 32
"""A shorter line recurs in unrelated texts, so it is recognized only beside others, or as a whole document."""
PASSAGE_MIN = 2 * WINDOW
"""A shorter match that is no whole line is a common phrase."""
GAP_MAX, MARGIN_MAX = 2 * WINDOW + 8, WINDOW + 8
"""A misprint spoils one or two windows, so this many letters within a copy, or up to its line's end, belong to it."""
_FILTER_BITS = 22
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)

Hashes = NDArray[np.uint64]
NO_HASHES: Hashes = np.zeros(0, np.uint64)


def fingerprints(document: Document) -> Hashes:
    if not isinstance(document, Text):
        return _array(key for key, _ in _exchanges(document))
    lines = _lines(document.text)
    windows, places = _windows(lines), []
    for start, end in pairwise(accumulate(map(len, lines), initial=0)):
        places += [*range(start, max(start + 1, end - WINDOW), WINDOW), end - WINDOW] if end > start else []
    covering = windows.take(places, mode="clip") if len(windows) else NO_HASHES
    return np.concatenate([covering, _array(key for key, _ in _short_parts(lines))])


class WithdrawnText:
    def __init__(self, hashes: Hashes = NO_HASHES) -> None:
        self._sorted = np.unique(hashes)
        self._may_have = np.zeros(1 << _FILTER_BITS, np.bool_)
        self._may_have[self._sorted >> np.uint64(64 - _FILTER_BITS)] = True

    def __bool__(self) -> bool:
        return bool(len(self._sorted))

    def found_in(self, document: Document) -> Hashes:
        """Return the fingerprints that ``document`` has."""
        keys = [] if isinstance(document, Text) else [fingerprints(document)]
        for lines in map(_lines, _texts_of(document)):
            keys += [_windows(lines), _array(key for key, _ in _short_parts(lines))]
        return (found := np.concatenate(keys))[self._has(found)]

    def spans_in(self, document: Document) -> list[Span]:
        """Return the withdrawn parts of ``document_bytes(document)``. Only plain text is withdrawn in parts."""
        if not self:
            return []
        if isinstance(document, Text):
            return self._spans(document.text)
        exchanges = list(_exchanges(document))
        sizes = np.array([size for _, size in exchanges])
        found = sizes[self._has(_array(key for key, _ in exchanges))].sum()
        is_copy = found >= PASSAGE_MIN or 2 * found > sizes.sum()
        return [(0, len(document_bytes(document)))] * bool(
            is_copy or any(map(self._spans, _texts_of(document)))
        )

    def cut_from(self, document: Document) -> Document | None:
        return without_spans(document, self.spans_in(document))

    def _has(self, keys: Hashes) -> NDArray[np.bool_]:
        found = self._may_have[keys >> np.uint64(64 - _FILTER_BITS)]
        if len(likely := keys[found]):
            found[found] = self._sorted.take(self._sorted.searchsorted(likely), mode="clip") == likely
        return found

    def _spans(self, text: str) -> list[Span]:
        lines = _lines(text)
        runs = [(at, at + WINDOW) for at in self._has(_windows(lines)).nonzero()[0].tolist()]
        parts = list(_short_parts(lines))
        found = self._has(_array(key for key, _ in parts))
        runs += [span for (_, span), is_found in zip(parts, found, strict=True) if is_found]
        if not runs:
            return []
        edges = np.cumsum([0, *map(len, lines)])
        return list(_in_bytes(text.split("\n"), lines, edges, _passages(sorted(runs), edges)))


def without_spans(document: Document, spans: Sequence[Span]) -> Document | None:
    """Return what is left of ``document`` without these ascending spans of its bytes, which may reach beyond it."""
    if not spans:
        return document
    if not isinstance(document, Text):
        return None
    data, bounds = document.text.encode(), [0, *(max(0, each) for span in spans for each in span), None]
    kept = (data[start:end] for start, end in zip(bounds[::2], bounds[1::2], strict=True))
    text = b"".join(kept).decode(errors="ignore")
    return Text(text, document.ends) if text.strip() else None


def _passages(runs: list[Span], edges: NDArray[np.int64]) -> Iterator[Span]:
    """Join the ascending ``runs`` of matching letters, and extend them to the ``edges`` of lines that are near."""

    def edge_from(place: int) -> int:
        return int(edges[edges.searchsorted(place)])

    def edge_until(place: int) -> int:
        return int(edges[edges.searchsorted(place, "right") - 1])

    joined = [runs[0]]
    for start, end in runs[1:]:
        first, last = joined[-1]
        has_line_between = edge_from(last) < edge_until(start)
        if start - last <= GAP_MAX and not has_line_between:
            joined[-1] = first, max(last, end)
        else:
            joined.append((start, end))
    for start, end in joined:
        low, high = edge_until(start), edge_from(end)
        if end - start >= PASSAGE_MIN or (low, high) == (start, end):
            yield low if start - low <= MARGIN_MAX else start, high if high - end <= MARGIN_MAX else end


def _in_bytes(
    typed: list[str], lines: list[str], edges: NDArray[np.int64], passages: Iterable[Span]
) -> Iterator[Span]:
    """A line that goes whole takes its line break and the empty lines after it along."""
    starts = list(accumulate((len(each.encode()) + 1 for each in typed), initial=0))
    starts[-1] -= 1

    def byte_at(letter: int) -> int:
        number = int(edges.searchsorted(letter, "right")) - 1
        if not (column := letter - int(edges[number])):
            return starts[number] if letter else 0
        offset = len(lines[number][:column].encode())
        return starts[number] + int(origins(typed[number]).take(offset, mode="clip"))

    return ((byte_at(start), byte_at(end)) for start, end in passages)


def _lines(text: str) -> list[str]:
    return folded(text).decode().split("\n")


def _windows(lines: list[str]) -> Hashes:
    """Return the hash of the window at each letter."""
    hashes = np.frombuffer("".join(lines).encode("utf-32-le"), "<u4").astype(np.uint64)
    if len(hashes) < WINDOW:
        return NO_HASHES
    for width in (1 << bit for bit in range(WINDOW.bit_length() - 1)):
        left = hashes[:-width]
        hashes = ((left ^ left >> np.uint64(29)) * _MULTIPLIER + hashes[width:]) * _MULTIPLIER
    return hashes


def _short_parts(lines: list[str]) -> Iterator[tuple[int, Span]]:
    """Yield the hashes and the places of the lines that no window fits into, and of the whole if it is that short."""
    edges = list(accumulate(map(len, lines), initial=0))
    if 0 < edges[-1] < WINDOW:
        yield hash_of("".join(lines).encode()), (0, edges[-1])
    for line, span in zip(lines, pairwise(edges), strict=True):
        if LINE_MIN <= len(line) < WINDOW:
            yield hash_of(line.encode()), span


def _exchanges(document: Conversation | Completion) -> Iterator[tuple[int, int]]:
    """Yield a hash of each answer with the turn before it, and its length. Answers alone recur in unrelated chats."""
    if isinstance(document, Completion):
        pairs = [(f"user: {document.prompt}", f"assistant: {document.completion}")]
    else:
        turns = pairwise(["", *map(message_line, document.messages)])
        pairs = [pair for pair, message in zip(turns, document.messages, strict=True) if message.is_trained]
    return ((hash_of(on_one_line(asked + answer)), len(answer)) for asked, answer in pairs)


def _texts_of(document: Document) -> list[str]:
    match document:
        case Text(text):
            return [text]
        case Completion(prompt, completion):
            texts: list[str | None] = [prompt, completion]
        case Conversation(messages):
            texts = [text for each in messages for text in (each.content, each.reasoning)]
    return [text for text in texts if text and len(text) >= LINE_MIN]


def _array(keys: Iterable[int]) -> Hashes:
    return np.fromiter(keys, np.uint64)
