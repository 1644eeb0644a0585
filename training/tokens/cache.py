"""Tokens on disk, made once and mapped into memory, so that there may be more of them than memory holds.

Owns the files: a folder for each state of the data and each way to make tokens of them, which gets its name when it is
complete. What is damaged, or made of data that have changed since, is removed. Never knows what tokens stand for.

Relies on: flock, which the kernel releases when a process dies, however it dies.
"""

from __future__ import annotations

import contextlib
import fcntl
import shutil
import tempfile
import weakref
from array import array
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import DataError, Encoded
from gossamer.training.data.read_report import log, shown

CHECKED_BYTES_MAX = 1 << 30
"""Of each file, whose hash is checked when it is opened."""

UNFINISHED = ".unfinished"

Tokens = NDArray[np.unsignedinteger[Any]]
Integers = NDArray[np.int64]


class About(msgspec.Struct, frozen=True):
    """What is known of the documents beside their tokens."""

    vocabulary: int
    train: int
    """So many documents are learned from; those behind them are held out."""
    held_out_bytes: int
    held_out_digest: str
    summary: str


class _Seal(msgspec.Struct, frozen=True):
    about: About
    digest: str


class TokenFiles:
    """Documents as tokens, one behind the other."""

    def __init__(self, folder: Path, about: About) -> None:
        self.about = about
        self.tokens: Tokens = np.memmap(folder / "tokens", np.min_scalar_type(about.vocabulary - 1), "r")
        self.learned: NDArray[np.bool_] = np.memmap(folder / "learned", np.bool_, "r")
        """Whether a token is told from those before it; never the first one of a document."""
        self.starts, self.lengths = np.fromfile(folder / "documents", np.int64).reshape(2, -1)


class TokenWriter:
    """Writes documents, whose tokens need not fit into memory."""

    def __init__(self, folder: Path, vocabulary: int) -> None:
        self._folder = folder
        self._dtype = np.min_scalar_type(vocabulary - 1)
        self._vocabulary = vocabulary
        self._tokens = (folder / "tokens").open("wb")
        self._learned = (folder / "learned").open("wb")
        self._lengths = array("q")
        self.tokens = 0
        """Written so far."""

    def add(self, document: Encoded) -> bool:
        """Write ``document``, if anything is learned of it."""
        learned = document.learned.astype(np.bool_)
        learned[:1] = False
        if not learned.any():
            return False
        if not 0 <= int(document.tokens.min()) <= int(document.tokens.max()) < self._vocabulary:
            raise DataError(
                f"the tokenizer gives tokens beyond the {self._vocabulary:,} that it says it has",
                why="they would be taken for others",
                fix="use the tokenizer that belongs to the model",
            )
        self._tokens.write(document.tokens.astype(self._dtype).tobytes())
        self._learned.write(learned.tobytes())
        self._lengths.append(len(learned))
        self.tokens += len(learned)
        return True

    def close(self, order: Integers, about: About) -> None:
        """Complete the files; documents are listed in ``order``."""
        # What follows the last token is looked at, as what follows any other.
        self._tokens.write(np.zeros(1, self._dtype).tobytes())
        self._learned.write(b"\0")
        self._tokens.close()
        self._learned.close()
        lengths = np.frombuffer(self._lengths, np.int64)
        starts = np.cumsum(lengths) - lengths
        np.stack([starts[order], lengths[order]]).tofile(self._folder / "documents")
        seal = _Seal(about, _digest(self._folder))
        (self._folder / "about.json").write_bytes(msgspec.json.encode(seal))


def cached(
    cache: Path | None, *, data: bytes, state: bytes, options: bytes, make: Callable[[Path], None]
) -> TokenFiles:
    """The files that ``make`` writes into a folder, or wrote there before from the same ``data`` in the same ``state``
    with the same ``options``. Without ``cache`` they go when nobody uses them any more. Raises DataError."""
    names = [blake3(part).hexdigest()[:16] for part in (data, state, options)]
    if cache:
        return _kept(cache, names, make)
    folder = Path(tempfile.mkdtemp(prefix="gossamer-tokens-"))
    try:
        files = _kept(folder, names, make)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    weakref.finalize(files, shutil.rmtree, folder, ignore_errors=True)
    return files


def _kept(cache: Path, names: list[str], make: Callable[[Path], None]) -> TokenFiles:
    home = cache / "-".join(names)
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with _alone(cache):
            if (files := _opened(home)) is None:
                _clean(cache, home, names)
                _make(home, make)
                files = _opened(home)
    except OSError as error:
        raise DataError(
            f"cannot keep tokens in {shown(cache)}: {error.strerror or error}",
            why="they take about as much room as the text that they are made of",
            fix="make room there, or learn from less text",
        ) from error
    assert files, "what was just written can be read"
    return files


def _make(home: Path, make: Callable[[Path], None]) -> None:
    unfinished = home.with_name(home.name + UNFINISHED)
    unfinished.mkdir()
    try:
        make(unfinished)
        unfinished.rename(home)
    except BaseException:
        shutil.rmtree(unfinished, ignore_errors=True)
        raise


def _opened(home: Path) -> TokenFiles | None:
    """The files in ``home``, or None where there are none that are whole."""
    try:
        seal = msgspec.json.decode((home / "about.json").read_bytes(), type=_Seal)
        if _digest(home) == seal.digest:
            return TokenFiles(home, seal.about)
        log.warning("tokens on disk are damaged, and made anew", folder=str(home))
    except (OSError, ValueError, msgspec.DecodeError):
        pass
    return None


def _clean(cache: Path, home: Path, names: list[str]) -> None:
    """Remove what was begun, what is damaged, and what was made of the same data in another state."""
    for folder in cache.iterdir():
        parts = folder.name.split("-")
        stale = len(parts) == 3 and parts[0] == names[0] and parts[1] != names[1]
        if stale or folder == home or folder.suffix == UNFINISHED:
            shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def _alone(cache: Path) -> Iterator[None]:
    """While no other process makes tokens there."""
    with (cache / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            log.info("waiting for another process that reads data", folder=str(cache))
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _digest(home: Path) -> str:
    digest = blake3(max_threads=blake3.AUTO)
    for name in ("tokens", "learned", "documents"):
        path = home / name
        digest.update(path.stat().st_size.to_bytes(8, "little"))
        digest.update(np.memmap(path, np.uint8, "r")[:CHECKED_BYTES_MAX].data)
    return digest.hexdigest()
