"""The held-out split and training batches of labelled examples.

If the file has no test set (``training.data.batches.npz_files``), an example is held out if its BLAKE3 hash is 0
modulo 10; if none is, the one with the lowest hash is held out. Examples are deduplicated and sorted by hash,
so their order in the file does not matter and any contiguous range is a fair sample. No example is both
trained on and held out.
"""

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.batches.corpus import DataError, random_integers
from gossamer.training.data.batches.npz_files import Examples, Labels, read_examples

__all__ = ["Examples", "LabelledBatches", "LabelledData"]


@dataclass(frozen=True, slots=True, eq=False)
class LabelledData:
    """Disjoint training and held-out examples. Nodes with equal ``held_out_digest`` evaluate on the same ones."""

    train: Examples
    held_out: Examples
    held_out_digest: bytes
    preference: tuple[float, ...] | None = None
    """The sampling weight of each class. None samples examples uniformly."""
    summary: str = ""
    """A one-line report of the example counts and of any conversions."""

    @classmethod
    def load(cls, path: Path | None, *, inputs: int, classes: int) -> LabelledData:
        """Load an .npz file for a model with the given numbers of inputs and classes. Raises DataError."""
        if path is None:
            raise DataError(
                "this run learns from your own labelled examples, and no path to them is set",
                why="its spec says data.source = npz; each node brings its own file",
                fix="set data_path in config.toml, or pass --data FILE.npz",
            )
        contents = read_examples(path, inputs=inputs, classes=classes)
        data = cls.of(contents.examples, contents.held_out)
        return replace(data, summary="; ".join([data.summary, *contents.remarks]))

    @classmethod
    def of(cls, examples: Examples, held_out: Examples | None = None) -> LabelledData:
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
                f"there are too few distinct examples: {len(train)} to learn from, {len(held_out)} held out",
                why="some of them are held out for evaluation",
                fix="add examples to the file",
            )
        summary = f"{len(train):,} examples to learn from, {len(held_out):,} held out"
        return cls(train, held_out, _digest(held_out), summary=summary)

    def limit_held_out(self, examples_max: int) -> LabelledData:
        held_out = self.held_out.take(slice(examples_max))
        return replace(self, held_out=held_out, held_out_digest=_digest(held_out))

    def part(self, part: tuple[int, int] | None) -> Examples:
        """Return the training examples, or for ``part = (k, n)`` the k-th of n disjoint parts, 1 <= k <= n."""
        if part is None:
            return self.train
        k, n = part
        length = len(self.train)
        return self.train.take(slice((k - 1) * length // n, k * length // n))


class LabelledBatches:
    """Batches sampled with replacement, each a pure function of ``seed`` and the batch number.

    With ``preference``, a class is sampled first, by those weights. Raises DataError if there is nothing to sample.
    """

    def __init__(
        self, examples: Examples, *, seed: bytes, batch: int, preference: tuple[float, ...] | None
    ) -> None:
        self._examples = examples
        self._key = blake3(seed).digest()
        self._batch = batch
        self._count = len(examples)
        self._classes: _ClassSampler | None = None
        if preference is not None:
            self._classes = _ClassSampler(examples.y, preference)
            self._count = self._classes.count
        if not self._count:
            raise DataError(
                "this node has no examples to learn from",
                why="its part of the data, or of the classes it prefers, is empty",
                fix="add examples, or cut the data into fewer parts",
            )

    def __len__(self) -> int:
        return len(self._examples)

    @property
    def tokens(self) -> int:
        return len(self)

    def digest(self) -> bytes:
        return _digest(self._examples)

    def select(self, numbers: NDArray[np.int64]) -> Examples:
        """Return the examples with these ``numbers``, which continue from one epoch to the next."""
        return self._examples.take((numbers % len(self)).astype(np.intp))

    def at(self, number: int) -> Examples:
        if self._classes is None:
            rows = (random_integers(self._key, number, self._batch) % self._count).astype(np.intp)
        else:
            rows = self._classes.rows(random_integers(self._key, number, 2 * self._batch))
        return self._examples.take(rows)


class _ClassSampler:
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

    def rows(self, random: NDArray[np.uint64]) -> NDArray[np.intp]:
        """Return one row per pair of random numbers: the first picks the class, the second the example."""
        first, second = random.reshape(2, -1)
        # 53 bits give a fraction strictly below 1, so the search never passes the last weighted class.
        points = (first >> np.uint64(11)) * 2.0**-53 * self._edges[-1]
        classes = np.searchsorted(self._edges, points, side="right")
        offsets = second % self._sizes[classes].astype(np.uint64)
        rows: NDArray[np.intp] = self._order[self._starts[classes] + offsets.astype(np.intp)]
        return rows


def _by_hash(examples: Examples) -> tuple[Examples, list[bytes]]:
    rows = {
        blake3(x.tobytes() + y.tobytes()).digest(): row
        for row, (x, y) in enumerate(zip(examples.x, examples.y, strict=True))
    }
    keys = sorted(rows)
    return examples.take(np.array([rows[key] for key in keys], np.intp)), keys


def _digest(examples: Examples) -> bytes:
    return blake3(examples.x.tobytes()).update(examples.y.tobytes()).digest()
