"""An on-disk, memory-mapped token cache, so that data sets can exceed RAM.

There is one directory per version of the data and set of tokenizer options. It is renamed into place only
when complete. Corrupt and stale directories are removed. Processes are serialized by a lock, which the system
releases however a process dies.
"""

import contextlib
import os
import shutil
import tempfile
import weakref
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.common.system import locks
from gossamer.common.system.files import replace
from gossamer.training.data.documents import DataError, TokenizedDocument
from gossamer.training.data.read_report import log, printable_name
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap
from gossamer.training.tokens.long_records import LongRecords
from gossamer.training.tokens.packing import Integers

CHECKED_BYTES_MAX = 1 << 30
"""Only this much of each file is hashed to verify it when it is opened."""

UNFINISHED = ".unfinished"
ORIGIN = "origin"
_ARRAYS = ("tokens", "learned", "documents")

Tokens = NDArray[np.unsignedinteger[Any]]


class TokenStats(msgspec.Struct, frozen=True):
    vocabulary: int
    train: int
    """The number of training documents. The held-out documents follow them."""
    held_out_bytes: int
    held_out_digest: str
    summary: str
    revision: str = ""
    """The encoder's revision. A cache with another one is rebuilt."""
    chats: int = 0
    """The number of training records that are in the format of the chat template."""
    completions: int = 0
    """The number of training records whose completion follows the prompt as plain text."""
    long_records: LongRecords | None = None
    """None if the records were not fitted into a context."""
    overlap: Overlap = NO_OVERLAP
    repeats_start_tokens: bool = False
    """If true, texts may be cut only at multiples of the context."""


class _Metadata(msgspec.Struct, frozen=True):
    about: TokenStats
    digest: str


class _Marker:
    """An object whose end can be observed."""


@dataclass(eq=False)
class TokenArrays:
    """Tokenized documents. A sentinel follows the last token."""

    stats: TokenStats
    tokens: Tokens
    loss_mask: NDArray[np.bool_]
    """True for each token that is a prediction target. Always False for a document's first token."""
    starts: Integers
    lengths: Integers


class TokenFiles(TokenArrays):
    def __init__(self, folder: Path, stats: TokenStats) -> None:
        super().__init__(
            stats,
            np.memmap(folder / "tokens", np.min_scalar_type(stats.vocabulary - 1), "r"),
            np.memmap(folder / "learned", np.bool_, "r"),
            *np.fromfile(folder / "documents", np.int64).reshape(2, -1),
        )
        self.mappings_ended = _Marker()
        """Attributes are released in order, so this outlives the mappings. Windows cannot delete mapped files."""


def stored_form(document: TokenizedDocument, vocabulary: int) -> tuple[bytes, bytes] | None:
    """Return a document's tokens and loss mask, or None if it has no prediction targets. Raises DataError."""
    loss_mask = document.loss_mask.astype(np.bool_)
    loss_mask[:1] = False
    if not loss_mask.any():
        return None
    if not 0 <= int(document.tokens.min()) <= int(document.tokens.max()) < vocabulary:
        raise DataError(
            f"the tokenizer produced token ids beyond its vocabulary of {vocabulary:,}",
            why="they would be stored as different tokens",
            fix="use the tokenizer that belongs to the model",
        )
    return document.tokens.astype(np.min_scalar_type(vocabulary - 1)).tobytes(), loss_mask.tobytes()


class TokenWriter:
    def __init__(self, folder: Path, vocabulary: int) -> None:
        self._folder = folder
        self._dtype = np.min_scalar_type(vocabulary - 1)
        self._vocabulary = vocabulary
        self._tokens = (folder / "tokens").open("wb")
        self._loss_mask = (folder / "learned").open("wb")
        self._lengths = array("q")
        self.tokens = 0

    def add(self, document: TokenizedDocument) -> bool:
        """Write ``document`` and return True, or skip it and return False if it has no prediction targets."""
        if (form := stored_form(document, self._vocabulary)) is None:
            return False
        tokens, loss_mask = form
        self._tokens.write(tokens)
        self._loss_mask.write(loss_mask)
        self._lengths.append(len(loss_mask))
        self.tokens += len(loss_mask)
        return True

    def close(self, order: Integers, stats: TokenStats) -> None:
        """Finish the files, indexing the documents in ``order``."""
        # Append a sentinel, because batching reads one position past every token.
        self._tokens.write(np.zeros(1, self._dtype).tobytes())
        self._loss_mask.write(b"\0")
        self._tokens.close()
        self._loss_mask.close()
        lengths = np.frombuffer(self._lengths, np.int64)
        starts = np.cumsum(lengths) - lengths
        np.stack([starts[order], lengths[order]]).tofile(self._folder / "documents")
        metadata = _Metadata(stats, _digest(self._folder))
        (self._folder / "about.json").write_bytes(msgspec.json.encode(metadata))


def cached(
    cache: Path | None,
    *,
    data: bytes,
    state: bytes,
    options: bytes,
    make: Callable[[Path], None],
    revision: str,
    origin: Path | None = None,
) -> TokenFiles:
    """Return the cached token files for this ``data``, ``state`` and ``options``, calling ``make`` on a miss.

    Without ``cache``, the files are temporary and deleted when the result is garbage-collected. Raises DataError.

    With ``origin``, the data's path, ``state`` must identify its content. The files then follow the data when it moves,
    and are deleted once it is gone.
    """
    if origin:  # Neither kind of entry may count as a stale version of the other.
        data = b"by content " + data
    names = [_name_of(part) for part in (data, state, options)]
    if cache:
        return _open_or_make(cache, names, make, revision, origin)
    folder = Path(tempfile.mkdtemp(prefix="gossamer-tokens-"))
    try:
        files = _open_or_make(folder, names, make, revision)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    weakref.finalize(files.mappings_ended, shutil.rmtree, folder, ignore_errors=True)
    return files


def has_entry(cache: Path, state: bytes) -> bool:
    return any(cache.glob(f"*-{_name_of(state)}-*"))


def _name_of(part: bytes) -> str:
    return blake3(part).hexdigest()[:16]


def _open_or_make(
    cache: Path,
    names: list[str],
    make: Callable[[Path], None],
    revision: str,
    origin: Path | None = None,
) -> TokenFiles:
    entry = cache / "-".join(names)
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with _locked(cache):
            if origin and not entry.exists():
                entry = _adopted(entry, cache.glob(f"*-{names[1]}-{names[2]}"))
            files = _try_open(entry)
            if files is None or files.stats.revision != revision:
                files = None  # Windows could not delete mapped files.
                shutil.rmtree(entry, ignore_errors=True)
                _clean(cache, names)
                _make(entry, make)
                files = _try_open(entry)
            if origin:
                (entry / ORIGIN).write_bytes(os.fsencode(origin.resolve()))
                _remove_orphans(cache)
    except OSError as error:
        raise DataError(
            f"cannot store tokens in {printable_name(cache)}: {error.strerror or error}",
            why="they take about as much space as the text itself",
            fix="free some disk space there, or train on less text",
        ) from error
    assert files, "files that were just written must be readable"
    return files


def _adopted(entry: Path, copies: Iterator[Path]) -> Path:
    """Rename the entry that has the same content to ``entry``, if there is one. Return the one to use."""
    if copy := next(copies, None):
        try:
            replace(copy, entry)
        except OSError:  # Windows cannot rename it while it is in use.
            return copy
    return entry


def _remove_orphans(cache: Path) -> None:
    for note in list(cache.glob(f"*/{ORIGIN}")):
        if not os.path.exists(note.read_bytes()):
            shutil.rmtree(note.parent, ignore_errors=True)


def _make(entry: Path, make: Callable[[Path], None]) -> None:
    unfinished = entry.with_name(entry.name + UNFINISHED)
    unfinished.mkdir()
    try:
        make(unfinished)
        replace(unfinished, entry)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _try_open(entry: Path) -> TokenFiles | None:
    try:
        metadata = msgspec.json.decode((entry / "about.json").read_bytes(), type=_Metadata)
        if _digest(entry) == metadata.digest:
            return TokenFiles(entry, metadata.about)
        log.warning("the token cache is damaged and will be rebuilt", folder=str(entry))
    except OSError, ValueError, msgspec.DecodeError:
        pass
    return None


def _clean(cache: Path, names: list[str]) -> None:
    """Remove unfinished entries, and entries for other versions of the same data."""
    for folder in cache.iterdir():
        parts = folder.name.split("-")
        stale = len(parts) == 3 and parts[0] == names[0] and parts[1] != names[1]
        if stale or folder.suffix == UNFINISHED:
            shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def _locked(cache: Path) -> Iterator[None]:
    with (cache / "lock").open("ab") as lock:
        try:
            locks.try_lock(lock.fileno())
        except BlockingIOError:
            log.info("waiting for another process that reads data", activity=True, folder=str(cache))
            locks.wait_for_lock(lock.fileno())
        yield


def _digest(entry: Path) -> str:
    digest = blake3(max_threads=blake3.AUTO)
    for name in _ARRAYS:
        path = entry / name
        digest.update(path.stat().st_size.to_bytes(8, "little"))
        digest.update(np.memmap(path, np.uint8, "r")[:CHECKED_BYTES_MAX].data)
    return digest.hexdigest()
