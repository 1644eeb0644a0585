"""Reads labelled examples from an .npz file.

The documented arrays are ``x``, numbers of shape (n, features), and ``y``, integers of shape (n,) from 0 to
classes - 1. Optional ``x_test`` and ``y_test`` are the held-out examples. If these names are missing, those
of common data sets are accepted. Anything ambiguous is rejected, because members that interpreted their files
differently would learn different things. Every conversion is reported.
"""

import contextlib
import glob
import math
import re
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossamer.training.data.batches.corpus import DataError

DATA_BYTES_MAX = 1 << 30
"""Limit on the uncompressed size of a file's arrays."""

EXAMPLES_MAX = 1 << 21
"""Every example's hash is held in memory for sorting."""

PIXEL_MAX = 255
LARGE = 30.0
"""Features above this magnitude were probably not normalized."""

type Floats = NDArray[np.float32]
type Labels = NDArray[np.int64]
type Array = NDArray[np.generic]
type Rows = slice | NDArray[np.intp] | NDArray[np.bool_]

_PARTS = (("x", "y"), ("x_test", "y_test"))
"""The documented names of the training arrays and of the held-out arrays."""
_DOCUMENTED = {"x": "x", "y": "y", "x_train": "x", "y_train": "y", "x_test": "x_test", "y_test": "y_test"}
_WORDS = dict.fromkeys(
    ("x", "data", "image", "images", "feature", "features", "input", "inputs", "pixels", "samples"), "x"
) | dict.fromkeys(("y", "label", "labels", "target", "targets", "class"), "y")
"""Words that data sets use for features and labels, alone or combined with ``train`` or ``test``."""
_VALIDATION = re.compile(r"(^|_)val(id|idation)?(_|$)", re.IGNORECASE)
_NUMBERING_FIX = "number the classes from 0, the same way on all nodes: cat 0, dog 1 and so on"


@dataclass(frozen=True, slots=True, eq=False)
class Examples:
    """Features ``x``, float32 (n, features), and class labels ``y``, int64 (n,)."""

    x: Floats
    y: Labels

    def __len__(self) -> int:
        return len(self.y)

    def take(self, rows: Rows) -> Examples:
        return Examples(self.x[rows], self.y[rows])

    @property
    def example_bytes(self) -> int:
        return int(self.x.itemsize * self.x.shape[1] + self.y.itemsize)


class ReadExamples(NamedTuple):
    examples: Examples
    held_out: Examples | None
    remarks: tuple[str, ...]
    """Conversions that were applied, and warnings."""


class _Unusable(Exception):
    def __init__(self, reason: str, fix: str = "") -> None:
        super().__init__(reason)
        self.fix = fix


def read_examples(path: Path, *, inputs: int, classes: int) -> ReadExamples:
    """Read the examples for a model with the given numbers of inputs and classes. Raises DataError."""
    with _errors_naming(path):
        arrays, remarks = _arrays(path)
        parts = [(x, y) for x, y in _PARTS if x in arrays or y in arrays]
        for x, y in parts:
            if arrays[y].ndim == 2 and arrays[x].shape[:1] == (arrays[y].size,):
                arrays[y] = arrays[y].ravel()  # a column, or a row
            _check_lengths(x, arrays[x], y, arrays[y])
        scale = _pixel_scale([arrays[x] for x, _ in parts])
        labels = [_labels(y, arrays[y], classes) for _, y in parts]
        first, label_remarks = _first_class(labels, classes)
        train, *test = [
            Examples(_features(x, arrays[x], inputs, scale), (numbers - first).astype(np.int64))
            for (x, _), numbers in zip(parts, labels, strict=True)
        ]
        remarks += [*_scale_remarks(train.x, scale), *label_remarks]
        return ReadExamples(train, test[0] if test else None, tuple(remarks))


def infer_model_sizes(path: Path) -> tuple[int, int]:
    """Infer the model's numbers of inputs and classes from a file. Raises DataError."""
    with _errors_naming(path):
        arrays, _ = _arrays(path)
        x, y = arrays["x"], arrays["y"]
        inputs = math.prod(x.shape[1:])
        if y.ndim == 2 and y.shape[1] > 1 and len(y) == len(x):
            return inputs, y.shape[1]
        numbers = _labels("y", y.ravel(), 0)
        low, high = (int(numbers.min()), int(numbers.max())) if len(numbers) else (0, 0)
        # Labels may start at 0 or at 1.
        return inputs, max(2, high + (low < 1))


@contextlib.contextmanager
def _errors_naming(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        near = sorted(
            path.glob("*.npz") if path.is_dir() else path.parent.glob(f"{glob.escape(path.name)}.npz")
        )
        raise DataError(
            f"cannot read examples from {path}: {error.strerror or error}",
            why="without examples there is nothing to train on",
            fix=f"did you mean {near[0]}?" if near else "pass an existing, readable .npz file",
        ) from error
    except (
        _Unusable,
        ValueError,
        EOFError,
        RuntimeError,
        MemoryError,
        zipfile.BadZipFile,
        zlib.error,
    ) as error:
        raise DataError(
            f"cannot use the examples in {path}: {str(error) or type(error).__name__}",
            why="labelled data is an .npz file with x, numbers (n, features), and y, integers (n,)",
            fix=getattr(error, "fix", "")
            or "write one: numpy.savez(FILE, x=x, y=y), with features from about 0 to 1 (pixels / 255)",
        ) from error


def _arrays(path: Path) -> tuple[dict[str, Array], list[str]]:
    """Return the arrays under their documented names, and remarks about renamed or unused ones."""
    with path.open("rb") as start:
        if start.read(6) == b"\x93NUMPY":
            raise _Unusable(
                "it holds a single array", "put features and labels into one: numpy.savez(FILE, x=x, y=y)"
            )
    with zipfile.ZipFile(path) as archive:
        # Check before decompressing. zipfile reads no more of a member than its declared size.
        total = sum(member.file_size for member in archive.infolist())
    if total > DATA_BYTES_MAX:
        raise _Unusable(f"its arrays have {total:,} bytes; the limit is {DATA_BYTES_MAX:,}")
    with np.load(path, allow_pickle=False) as file:
        candidates = _candidates(file.files)
        for role in _PARTS[0] + (_PARTS[1] if candidates.keys() & set(_PARTS[1]) else ()):
            if role not in candidates:
                raise _Unusable(f"there is no array {role} in it, only {', '.join(file.files) or 'nothing'}")
        chosen = {
            role: _choose(role, {name: _array(file, name) for name in names})
            for role, names in candidates.items()
        }
        remarks = []
        if renamed := {role: name for role, (name, _) in chosen.items() if name not in _DOCUMENTED}:
            remarks.append(f"{', '.join(renamed)} are {', '.join(renamed.values())}")
        if unused := [name for name in file.files if _VALIDATION.search(name)]:
            remarks.append(f"not used: {', '.join(unused)}")
    return {role: array for role, (_, array) in chosen.items()}, remarks


def _candidates(names: list[str]) -> dict[str, list[str]]:
    """Map each documented name to its candidate arrays, falling back to common names if ``x`` or ``y`` is missing."""
    documented: dict[str, list[str]] = {}
    common: dict[str, list[str]] = {}
    for name in names:
        if role := _DOCUMENTED.get(name):
            documented.setdefault(role, []).append(name)
        if role := _role_of(name):
            common.setdefault(role, []).append(name)
    if documented.keys() >= set(_PARTS[0]):
        return documented
    if sorted(names) == ["arr_0", "arr_1"]:  # numpy.savez(FILE, x, y)
        return {"x": ["arr_0"], "y": ["arr_1"]}
    return common | documented


def _role_of(name: str) -> str | None:
    """Return the documented name for an array called ``name``: for example, ``x`` for ``trainImages``."""
    words = re.findall(r"[a-z]+|[0-9]+", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower())
    kinds = [_WORDS[word] for word in words if word in _WORDS]
    others = {word for word in words if word not in _WORDS}
    if len(kinds) != 1 or others - {"train", "training", "test", "testing", "set"}:
        return None
    return kinds[0] + ("_test" if others & {"test", "testing"} else "")


def _array(file: Mapping[str, Array], name: str) -> Array:
    try:
        array = file[name]
    except ValueError as error:
        if "pickle" not in str(error):
            raise
        raise _Unusable(
            f"{name} was saved as Python objects (pickle), which are not read",
            "save numbers: numpy.savez(FILE, x=numpy.stack(x), y=y.astype(int))",
        ) from error
    if not isinstance(array, np.ndarray):
        raise _Unusable(f"{name} is not an array")
    return array


def _choose(role: str, arrays: dict[str, Array]) -> tuple[str, Array]:
    """Pick the array for ``role``, preferring numbers to text. Several candidates must be equal."""
    numbers = {name: array for name, array in arrays.items() if array.dtype.kind not in "US"} or arrays
    (name, first), *others = numbers.items()
    for _, other in others:
        if first.size != other.size or not np.array_equal(first.ravel(), other.ravel()):
            raise _Unusable(
                f"{role} may be {' or '.join(numbers)}",
                f"save it with one of them as {role}: numpy.savez(FILE, x=x, y=y)",
            )
    return name, first


def _check_lengths(x_name: str, x: Array, y_name: str, y: Array) -> None:
    if x.ndim and x.shape[:1] == y.shape[:1]:
        return
    last = x.ndim > 1 and x.shape[-1:] == y.shape[:1]
    raise _Unusable(
        f"{x_name} has the shape {x.shape}, and {y_name} {y.shape}: as many examples as labels are needed",
        f"examples must be on the first axis: {x_name}=numpy.moveaxis({x_name}, -1, 0)" if last else "",
    )


def _features(name: str, x: Array, inputs: int, scale: float) -> Floats:
    rows = x.reshape(len(x), math.prod(x.shape[1:]))
    if x.dtype.kind in "US":
        raise _Unusable(
            f"{name} is text", f"save numbers: numpy.savez(FILE, {name}={name}.astype(float), ...)"
        )
    if x.dtype.kind not in "fiub" or rows.shape[1] != inputs:
        raise _Unusable(
            f"{name} is {x.dtype} {x.shape}, but the model takes numbers (n, {inputs})",
            f"to train on this file, set inputs = {rows.shape[1]} under [model]"
            if x.dtype.kind in "fiub"
            else "",
        )
    if len(x) > EXAMPLES_MAX:
        raise _Unusable(f"{name} has {len(x):,} examples; the limit is {EXAMPLES_MAX:,}")
    with np.errstate(over="ignore"):
        features = np.ascontiguousarray(rows, np.float32)
    if not (finite := np.isfinite(features)).all():
        row, column = np.argwhere(~finite)[0]
        raise _Unusable(
            f"{name} has an element that is not finite, in row {row}, column {column}",
            f"drop such examples: rows = numpy.isfinite({name}).all(axis=1), then x=x[rows], y=y[rows]",
        )
    if x.dtype.kind in "iu":
        features /= np.float32(scale)
    return features


def _pixel_scale(arrays: list[Array]) -> float:
    """Return the divisor for integers: 255 for pixels, 1 for bits. Other ranges raise, so all members scale equally."""
    integers = [x for x in arrays if x.dtype.kind in "iu" and x.size]
    low = min((int(x.min()) for x in integers), default=0)
    high = max((int(x.max()) for x in integers), default=0)
    if low >= 0 and high <= 1:
        return 1.0
    if low >= 0 and PIXEL_MAX // 2 < high <= PIXEL_MAX:
        return float(PIXEL_MAX)
    largest = max(abs(low), abs(high))
    raise _Unusable(
        f"x has integers from {low:,} to {high:,}, but only pixels from 0 to {PIXEL_MAX} are scaled to 0 to 1",
        f"scale them yourself, the same way on all nodes: numpy.savez(FILE, x=x / {largest}, y=y)"
        + (f", or x / {PIXEL_MAX} if they are pixels" if 0 <= low <= high < PIXEL_MAX else ""),
    )


def _scale_remarks(x: Floats, scale: float) -> list[str]:
    if scale > 1:
        return [f"pixels from 0 to {PIXEL_MAX} are scaled to 0 to 1"]
    largest = float(np.abs(x).max(initial=0))
    if largest <= LARGE:
        return []
    return [
        f"features go up to {largest:,.4g}, and models learn better from 0 to 1: divide x by {largest:,.4g}"
    ]


def _labels(name: str, y: Array, classes: int) -> Array:
    """Convert one-hot rows, floats or digit strings to one integer label per example."""
    if y.ndim == 2 and y.shape[1] == classes and len(y) and y.dtype.kind in "fiub":
        if not ((y == 0) | (y == 1)).all() or not (np.count_nonzero(y, axis=1) == 1).all():
            raise _Unusable(
                f"{name} has {classes} numbers for each example that are not one-hot",
                f"convert them to class numbers: {name}={name}.argmax(axis=1)",
            )
        classes_of: Array = y.argmax(axis=1)
        return classes_of
    if y.ndim == 1 and y.dtype.kind in "US" and np.char.isdecimal(y.astype(str)).all():
        return y.astype(np.int64)
    if y.ndim != 1 or y.dtype.kind not in "iufb":
        raise _Unusable(f"{name} is {y.dtype} {y.shape}, expected integers (n,)", _NUMBERING_FIX)
    numbers: NDArray[Any] = y
    invalid = np.flatnonzero(~np.isfinite(numbers) | (numbers != np.trunc(numbers)))
    if len(invalid):
        raise _Unusable(
            f"{name} has {y[invalid[0]]} in row {invalid[0]}, which is not a class number", _NUMBERING_FIX
        )
    return y


def _first_class(labels: list[Array], classes: int) -> tuple[int, list[str]]:
    """Return the first class's label (1 if the labels are positive and end at ``classes``, else 0), and remarks."""
    low = min((int(y.min()) for y in labels if len(y)), default=0)
    high = max((int(y.max()) for y in labels if len(y)), default=0)
    if low >= 1 and high == classes:
        return 1, [f"classes 1 to {classes} are renumbered from 0"]
    if not 0 <= low <= high < classes:
        raise _Unusable(
            f"y has labels from {low} to {high}, outside 0 to {classes - 1}, the classes of the model",
            "two classes are 0 and 1: y=(y > 0).astype(int)"
            if (low, high) == (-1, 1)
            else f"to train on this file, set classes = {high + 1} under [model]"
            if low >= 0
            else _NUMBERING_FIX,
        )
    return 0, [] if low == 0 else ["no example has class 0; classes are numbered from 0"]
