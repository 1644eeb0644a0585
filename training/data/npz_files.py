"""Labelled examples as people save them: one .npz file, whatever its arrays are called and however it counts classes.

Owns the format. Documented are ``x``, numbers (n, features), and ``y``, integers (n,) from 0 to classes - 1; ``x_test``
and ``y_test`` beside them are the held-out examples. Where these are not there, the names of well-known data sets are
understood. Whatever has more than one meaning is refused, because members that read their files in different ways would
learn different things; what was changed is told. Never writes.
"""

from __future__ import annotations

import contextlib
import glob
import math
import re
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gossamer.training.data.corpus import DataError

DATA_BYTES_MAX = 1 << 30
"""Arrays in a file, unpacked."""

EXAMPLES_MAX = 1 << 21
"""Each is hashed, and its hash is held in memory while it is sorted."""

PIXEL_MAX = 255
LARGE = 30.0
"""Features are seldom this large when somebody has thought of their scale."""

Floats: TypeAlias = NDArray[np.float32]
Labels: TypeAlias = NDArray[np.int64]
Array: TypeAlias = NDArray[np.generic]
Rows: TypeAlias = slice | NDArray[np.intp] | NDArray[np.bool_]

_PARTS = (("x", "y"), ("x_test", "y_test"))
"""Features and labels of what is learned, and of what is held out, by their documented names."""
_DOCUMENTED = {"x": "x", "y": "y", "x_train": "x", "y_train": "y", "x_test": "x_test", "y_test": "y_test"}
_WORDS = dict.fromkeys(
    ("x", "data", "image", "images", "feature", "features", "input", "inputs", "pixels", "samples"), "x"
) | dict.fromkeys(("y", "label", "labels", "target", "targets", "class"), "y")
"""What data sets call features and labels, alone or beside ``train`` and ``test``."""
_VALIDATION = re.compile(r"(^|_)val(id|idation)?(_|$)", re.IGNORECASE)
_NUMBER_THEM = "number the classes from 0, on all nodes alike: cat 0, dog 1 and so on"


@dataclass(frozen=True, slots=True, eq=False)
class Examples:
    """``x``, float32 (n, features), and the class of each row in ``y``, int64 (n,)."""

    x: Floats
    y: Labels

    def __len__(self) -> int:
        return len(self.y)

    def take(self, rows: Rows) -> Examples:
        """Some of the examples."""
        return Examples(self.x[rows], self.y[rows])

    @property
    def example_bytes(self) -> int:
        """Bytes of one example."""
        return int(self.x.itemsize * self.x.shape[1] + self.y.itemsize)


class ReadExamples(NamedTuple):
    """What a file holds."""

    examples: Examples
    held_out: Examples | None
    remarks: tuple[str, ...]
    """What was done to it, and what seems odd."""


class _Unusable(Exception):
    """Why a file cannot be used, and in ``fix`` what mends it."""

    def __init__(self, reason: str, fix: str = "") -> None:
        super().__init__(reason)
        self.fix = fix


def read_examples(path: Path, *, inputs: int, classes: int) -> ReadExamples:
    """The examples in a file, for a model with so many inputs and classes. Raises DataError, naming the file."""
    with _naming(path):
        return _read(path, inputs, classes)


def sizes_in(path: Path) -> tuple[int, int]:
    """How many inputs and classes a model for the examples in a file has. Raises DataError, naming the file."""
    with _naming(path):
        arrays, _ = _arrays(path)
        x, y = arrays["x"], arrays["y"]
        inputs = math.prod(x.shape[1:])
        if y.ndim == 2 and y.shape[1] > 1 and len(y) == len(x):
            return inputs, y.shape[1]
        numbers = _numbered("y", y.ravel(), 0)
        least, most = (int(numbers.min()), int(numbers.max())) if len(numbers) else (0, 0)
        # Counted from 0, or from 1.
        return inputs, max(2, most + (least < 1))


@contextlib.contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Whatever is wrong with a file, as a DataError that names it."""
    try:
        yield
    except OSError as error:
        raise DataError(
            f"cannot read examples from {path}: {error.strerror or error}",
            why="without examples there is nothing to train on",
            fix=_instead_of(path),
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


def _instead_of(path: Path) -> str:
    """What to name in the place of a path that no file can be read from."""
    near = sorted(path.glob("*.npz") if path.is_dir() else path.parent.glob(f"{glob.escape(path.name)}.npz"))
    return f"did you mean {near[0]}?" if near else "name an existing .npz file that you may read"


def _read(path: Path, inputs: int, classes: int) -> ReadExamples:
    arrays, remarks = _arrays(path)
    parts = [(x, y) for x, y in _PARTS if x in arrays or y in arrays]
    for x, y in parts:
        if arrays[y].ndim == 2 and arrays[x].shape[:1] == (arrays[y].size,):
            arrays[y] = arrays[y].ravel()  # a column, or a row
        _check_lengths(x, arrays[x], y, arrays[y])
    scale = _pixel_scale([arrays[x] for x, _ in parts])
    labels = [_numbered(y, arrays[y], classes) for _, y in parts]
    first, counted = _first_class(labels, classes)
    train, *test = [
        Examples(_features(x, arrays[x], inputs, scale), (numbers - first).astype(np.int64))
        for (x, _), numbers in zip(parts, labels, strict=True)
    ]
    return ReadExamples(train, test[0] if test else None, (*remarks, *_on_scale(train.x, scale), *counted))


# --- which array is which --------------------------------------------------------------------------------------------


def _arrays(path: Path) -> tuple[dict[str, Array], list[str]]:
    """Features and labels by their documented names, and remarks on what the file calls them."""
    with path.open("rb") as start:
        if start.read(6) == b"\x93NUMPY":
            raise _Unusable(
                "it holds a single array", "put features and labels into one: numpy.savez(FILE, x=x, y=y)"
            )
    with zipfile.ZipFile(path) as archive:
        # Before anything is unpacked; no more is read of a member than it says here.
        total = sum(member.file_size for member in archive.infolist())
    if total > DATA_BYTES_MAX:
        raise _Unusable(f"its arrays have {total:,} bytes, {DATA_BYTES_MAX:,} are allowed")
    with np.load(path, allow_pickle=False) as file:
        meant = _meant(file.files)
        for role in _PARTS[0] + (_PARTS[1] if meant.keys() & set(_PARTS[1]) else ()):
            if role not in meant:
                raise _Unusable(f"there is no array {role} in it, only {', '.join(file.files) or 'nothing'}")
        chosen = {
            role: _only(role, {name: _array(file, name) for name in names}) for role, names in meant.items()
        }
        remarks = []
        if renamed := {role: name for role, (name, _) in chosen.items() if name not in _DOCUMENTED}:
            remarks.append(f"{', '.join(renamed)} are {', '.join(renamed.values())}")
        if unused := [name for name in file.files if _VALIDATION.search(name)]:
            remarks.append(f"not used: {', '.join(unused)}")
    return {role: array for role, (_, array) in chosen.items()}, remarks


def _meant(names: list[str]) -> dict[str, list[str]]:
    """For each documented name the arrays that go by it; where features or labels have none, by usual names."""
    documented: dict[str, list[str]] = {}
    usual: dict[str, list[str]] = {}
    for name in names:
        if role := _DOCUMENTED.get(name):
            documented.setdefault(role, []).append(name)
        if role := _role_of(name):
            usual.setdefault(role, []).append(name)
    if documented.keys() >= set(_PARTS[0]):
        return documented
    if sorted(names) == ["arr_0", "arr_1"]:  # numpy.savez(FILE, x, y)
        return {"x": ["arr_0"], "y": ["arr_1"]}
    return usual | documented


def _role_of(name: str) -> str | None:
    """The documented name for what a data set calls ``name``: that of ``trainImages`` is x."""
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
        raise _Unusable(f"{name} is no array")
    return array


def _only(role: str, found: dict[str, Array]) -> tuple[str, Array]:
    """Name and array of the one that is meant, which no text is beside numbers; several may hold the same."""
    numbers = {name: array for name, array in found.items() if array.dtype.kind not in "US"} or found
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
        f"examples come first: {x_name}=numpy.moveaxis({x_name}, -1, 0)" if last else "",
    )


# --- features --------------------------------------------------------------------------------------------------------


def _features(name: str, x: Array, inputs: int, scale: float) -> Floats:
    rows = x.reshape(len(x), math.prod(x.shape[1:]))
    if x.dtype.kind in "US":
        raise _Unusable(
            f"{name} is text", f"save numbers: numpy.savez(FILE, {name}={name}.astype(float), ...)"
        )
    if x.dtype.kind not in "fiub" or rows.shape[1] != inputs:
        raise _Unusable(
            f"{name} is {x.dtype} {x.shape}, the model takes numbers (n, {inputs})",
            f"for a run that learns from this file, write inputs = {rows.shape[1]} under [model]"
            if x.dtype.kind in "fiub"
            else "",
        )
    if len(x) > EXAMPLES_MAX:
        raise _Unusable(f"{name} has {len(x):,} examples, {EXAMPLES_MAX:,} are allowed")
    with np.errstate(over="ignore"):
        features = np.ascontiguousarray(rows, np.float32)
    if not (finite := np.isfinite(features)).all():
        row, column = np.argwhere(~finite)[0]
        raise _Unusable(
            f"{name} has an element that is not finite, in row {row}, column {column}",
            f"leave such examples out: rows = numpy.isfinite({name}).all(axis=1), then x=x[rows], y=y[rows]",
        )
    if x.dtype.kind in "iu":
        features /= np.float32(scale)
    return features


def _pixel_scale(arrays: list[Array]) -> float:
    """What whole numbers are divided by: 255 where they are pixels, so that all members scale alike."""
    whole = [x for x in arrays if x.dtype.kind in "iu" and x.size]
    least, most = min((int(x.min()) for x in whole), default=0), max((int(x.max()) for x in whole), default=0)
    if least >= 0 and most <= 1:
        return 1.0
    if least >= 0 and PIXEL_MAX // 2 < most <= PIXEL_MAX:
        return float(PIXEL_MAX)
    largest = max(abs(least), abs(most))
    raise _Unusable(
        f"x has whole numbers from {least:,} to {most:,}, and only pixels from 0 to {PIXEL_MAX} are scaled to 0 to 1",
        f"scale them yourself, on all nodes alike: numpy.savez(FILE, x=x / {largest}, y=y)"
        + (f", or x / {PIXEL_MAX} where they are pixels" if 0 <= least <= most < PIXEL_MAX else ""),
    )


def _on_scale(x: Floats, scale: float) -> list[str]:
    if scale > 1:
        return [f"pixels from 0 to {PIXEL_MAX} are scaled to 0 to 1"]
    largest = float(np.abs(x).max(initial=0))
    if largest <= LARGE:
        return []
    return [
        f"features go up to {largest:,.4g}, and models learn better from 0 to 1: divide x by {largest:,.4g}"
    ]


# --- labels ----------------------------------------------------------------------------------------------------------


def _numbered(name: str, y: Array, classes: int) -> Array:
    """``y`` as one whole number for each example, from one-hot rows, floats or digits."""
    if y.ndim == 2 and y.shape[1] == classes and len(y) and y.dtype.kind in "fiub":
        if not ((y == 0) | (y == 1)).all() or not (np.count_nonzero(y, axis=1) == 1).all():
            raise _Unusable(
                f"{name} has {classes} numbers for each example that are not one 1 among zeros",
                f"name the class of each: {name}={name}.argmax(axis=1)",
            )
        classes_of: Array = y.argmax(axis=1)
        return classes_of
    if y.ndim == 1 and y.dtype.kind in "US" and np.char.isdecimal(y.astype(str)).all():
        return y.astype(np.int64)
    if y.ndim != 1 or y.dtype.kind not in "iufb":
        raise _Unusable(f"{name} is {y.dtype} {y.shape}, expected integers (n,)", _NUMBER_THEM)
    odd = np.flatnonzero(~np.isfinite(y) | (y != np.trunc(y)))
    if len(odd):
        raise _Unusable(f"{name} has {y[odd[0]]} in row {odd[0]}, which is no class", _NUMBER_THEM)
    return y


def _first_class(labels: list[Array], classes: int) -> tuple[int, list[str]]:
    """The number of the first class, which is 1 where the last one is that of a model's classes counted from 1."""
    least = min((int(y.min()) for y in labels if len(y)), default=0)
    most = max((int(y.max()) for y in labels if len(y)), default=0)
    if least >= 1 and most == classes:
        return 1, [f"classes counted from 1 to {classes} are counted from 0"]
    if not 0 <= least <= most < classes:
        raise _Unusable(
            f"y has labels from {least} to {most}, outside 0 to {classes - 1}, the classes of the model",
            "two classes are 0 and 1: y=(y > 0).astype(int)"
            if (least, most) == (-1, 1)
            else f"for a run that learns from this file, write classes = {most + 1} under [model]"
            if least >= 0
            else _NUMBER_THEM,
        )
    return 0, [] if least == 0 else ["no example is of class 0; classes are counted from 0"]
