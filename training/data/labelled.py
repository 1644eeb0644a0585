"""Labelled examples: which are held out, and the batches a node learns from. Never leaves the machine.

Without a test set in the file (``training.data.npz_files``) an example is held out when its BLAKE3 hash is 0 modulo 10,
or the one of the lowest hash where there is none. Examples are ordered by their hash and equal ones are kept once, so
the same examples give the same data in whatever order the file has them, and any stretch of them is a fair sample. No
example is both trained on and held out.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.corpus import DataError, drawn
from gossamer.training.data.npz_files import Examples, Labels, read_examples

__all__ = ["Examples", "LabelledBatches", "LabelledData"]


@dataclass(frozen=True, slots=True, eq=False)
class LabelledData:
    """Examples in two disjoint parts. ``held_out_digest`` (BLAKE3) tells whether two nodes evaluate on the same."""

    train: Examples
    held_out: Examples
    held_out_digest: bytes
    preference: tuple[float, ...] | None = None
    """For each class how likely a batch's example is one of it; None draws from all examples alike."""
    summary: str = ""
    """How many examples are learned and held out, and what was done to them, in one line."""

    @classmethod
    def load(cls, path: Path | None, *, inputs: int, classes: int) -> LabelledData:
        """The data in the .npz file ``path``, for a model with so many inputs and classes. Raises DataError."""
        if path is None:
            raise DataError(
                "this run learns from your own labelled examples, and no path to them is set",
                why="its spec says data.source = npz; each node brings its own file",
                fix="set data_path in config.toml, or pass --data FILE.npz",
            )
        found = read_examples(path, inputs=inputs, classes=classes)
        data = cls.of(found.examples, found.held_out)
        return replace(data, summary="; ".join([data.summary, *found.remarks]))

    @classmethod
    def of(cls, examples: Examples, held_out: Examples | None = None) -> LabelledData:
        """The data made of ``examples``. Raises DataError when nothing would be left to learn from or to measure on."""
        examples, keys = _by_hash(examples)
        if held_out is None:
            held = np.array([int.from_bytes(key, "little") % 10 == 0 for key in keys], np.bool_)
            if not held.any():
                held[:1] = True
            held_out = examples.take(held)
        else:
            held_out, held_keys = _by_hash(held_out)
            known = set(held_keys)
            held = np.array([key in known for key in keys], np.bool_)
        train = examples.take(~held)
        if not len(train) or not len(held_out):
            raise DataError(
                f"there are too few different examples: {len(train)} to learn from, {len(held_out)} held out",
                why="some of them are set aside to measure the model on",
                fix="add examples to the file",
            )
        summary = f"{len(train):,} examples to learn from, {len(held_out):,} held out"
        return cls(train, held_out, _digest(held_out), summary=summary)

    def evaluated_on(self, examples_max: int) -> LabelledData:
        """The same data with at most ``examples_max`` held-out examples."""
        held_out = self.held_out.take(slice(examples_max))
        return replace(self, held_out=held_out, held_out_digest=_digest(held_out))

    def part(self, part: tuple[int, int] | None) -> Examples:
        """The training examples, or the k-th of n disjoint parts of them for ``part = (k, n)``, 1 <= k <= n."""
        if part is None:
            return self.train
        k, n = part
        length = len(self.train)
        return self.train.take(slice((k - 1) * length // n, k * length // n))


class LabelledBatches:
    """Batches drawn with replacement, each a pure function of (``seed``, batch number).

    With a ``preference`` an example's class is drawn first, by these weights among the classes that there are.
    Raises DataError without an example to draw.
    """

    def __init__(
        self, examples: Examples, *, seed: bytes, batch: int, preference: tuple[float, ...] | None
    ) -> None:
        self._examples = examples
        self._key = blake3(seed).digest()
        self._batch = batch
        self._count = len(examples)
        self._classes: _Classes | None = None
        if preference is not None:
            self._classes = _Classes(examples.y, preference)
            self._count = self._classes.count
        if not self._count:
            raise DataError(
                "this node has no examples to learn from",
                why="its part of the data, or of the classes it prefers, is empty",
                fix="add examples, or cut the data into fewer parts",
            )

    def at(self, number: int) -> Examples:
        """Batch ``number``: ``batch`` examples."""
        if self._classes is None:
            rows = (drawn(self._key, number, self._batch) % self._count).astype(np.intp)
        else:
            rows = self._classes.rows(drawn(self._key, number, 2 * self._batch))
        return self._examples.take(rows)


class _Classes:
    """Rows of the classes that have both examples and weight."""

    def __init__(self, y: Labels, preference: tuple[float, ...]) -> None:
        weights = np.zeros(int(max(y, default=0)) + 1)
        known = min(len(weights), len(preference))
        weights[:known] = preference[:known]
        self._sizes = np.bincount(y, minlength=len(weights))
        weights[self._sizes == 0] = 0.0
        self._order = np.argsort(y, kind="stable")
        self._starts = np.cumsum(self._sizes) - self._sizes
        self._edges = np.cumsum(weights)
        self.count = int(self._sizes[weights > 0].sum())

    def rows(self, drawn: NDArray[np.uint64]) -> NDArray[np.intp]:
        """One row for each pair of numbers: the first decides the class, the second the example."""
        first, second = drawn.reshape(2, -1)
        # 53 bits make a fraction below 1, so that the last class with weight is the last one found.
        points = (first >> np.uint64(11)) * 2.0**-53 * self._edges[-1]
        classes = np.searchsorted(self._edges, points, side="right")
        places = second % self._sizes[classes].astype(np.uint64)
        rows: NDArray[np.intp] = self._order[self._starts[classes] + places.astype(np.intp)]
        return rows


def _by_hash(examples: Examples) -> tuple[Examples, list[bytes]]:
    """The different ones among ``examples`` by ascending hash, and the hashes."""
    rows = {
        blake3(x.tobytes() + y.tobytes()).digest(): row
        for row, (x, y) in enumerate(zip(examples.x, examples.y, strict=True))
    }
    keys = sorted(rows)
    return examples.take(np.array([rows[key] for key in keys], np.intp)), keys


def _digest(examples: Examples) -> bytes:
    return blake3(examples.x.tobytes()).update(examples.y.tobytes()).digest()
