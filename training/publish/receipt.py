"""Decides which files an export may replace: the unchanged ones that an export of the same run wrote.

Each export leaves a hidden receipt with its run and the hashes of its files. A receipt is written before the files
move in, and keeps the hashes of those that they replace, so an interrupted export can be repeated.
"""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec
from blake3 import blake3

from gossamer.common.errors import GossamerError
from gossamer.training.publish.unfinished import replacing_file

RECEIPT = ".export.json"
"""The receipt in an exported folder. That of a single file lies next to it, and starts with its name."""
RECEIPT_BYTES_MAX = 1 << 20
BLOCK_BYTES = 4 << 20


class WouldOverwrite(GossamerError):
    """An export would replace a file that is not its own."""


class _Contents(msgspec.Struct):
    run: str
    files: dict[str, list[str]] = {}
    """The BLAKE3 hashes that each file may have."""


class Receipt:
    """The receipt at ``path``, as an export of ``run`` sees it. Its methods raise WouldOverwrite or OSError."""

    def __init__(self, path: Path, run: str) -> None:
        self._path = path
        self._hashes: dict[tuple[int, int | Path, int, int], str] = {}
        found = _read(path)
        self._other_run = found if found and found.run != run else None
        self._contents = found if found and found.run == run else _Contents(run)

    @classmethod
    def of_folder(cls, folder: Path, run: str) -> Receipt:
        return cls(folder / RECEIPT, run)

    @classmethod
    def of_file(cls, file: Path, run: str) -> Receipt:
        return cls(file.with_name(f".{file.name}{RECEIPT}"), run)

    @property
    def names(self) -> set[str]:
        """The files that this run has exported here."""
        return set(self._contents.files)

    def may_replace(self, file: Path, copies: Sequence[Path] = ()) -> bool:
        """Return whether nothing is lost with ``file``. It may also equal one of ``copies``, which will remain."""
        if not file.is_file():
            return not file.is_dir()
        if not (size := file.stat().st_size):
            return True
        known = self._contents.files.get(file.name, [])
        known = known + [self._hash(copy) for copy in copies if copy.exists() and copy.stat().st_size == size]
        return bool(known) and self._hash(file) in known

    def check(self, file: Path, copies: Sequence[Path] = ()) -> None:
        if not self.may_replace(file, copies):
            raise self.refusal(file)

    def refusal(self, file: Path) -> WouldOverwrite:
        if file.name in self._contents.files:
            what = "has been changed since it was exported"
        elif self._other_run and file.name in self._other_run.files:
            what = "belongs to the export of another run"
        else:
            what = "already exists, and has no record of being an export of this run"
        return WouldOverwrite(
            f"{file} {what}",
            why="an export replaces only the unchanged files of an export of the same run",
            fix=["choose another path: gossamer export --out PATH", "or rename or delete what is in the way"],
        )

    def add(self, staged: Path, file: Path) -> None:
        """Note that ``staged`` is about to become ``file``, which the caller has checked."""
        versions = [staged, file] if file.name in self._contents.files and file.is_file() else [staged]
        self._contents.files[file.name] = sorted({self._hash(version) for version in versions})

    def to_bytes(self) -> bytes:
        return msgspec.json.encode(self._contents, order="sorted") + b"\n"

    @contextlib.contextmanager
    def replacing(self, file: Path, copies: Sequence[Path] = ()) -> Iterator[Path]:
        """Like ``replacing_file``, if ``file`` may be replaced both before and after the block."""
        self.check(file, copies)
        with replacing_file(file) as staged:
            yield staged
            if staged != file:  # A pipe or a device needs no receipt.
                self.check(file, copies)
                self.add(staged, file)
                with replacing_file(self._path) as receipt:
                    receipt.write_bytes(self.to_bytes())

    def claim(self, file: Path) -> None:
        """Allow replacing ``file`` as it is now, because the run has another copy of what it holds."""
        self._contents.files[file.name] = [self._hash(file)]

    def _hash(self, file: Path) -> str:
        status = file.stat()
        version = status.st_dev, status.st_ino or file, status.st_size, status.st_mtime_ns
        if status.st_size <= BLOCK_BYTES or version not in self._hashes:  # Large files are read only once.
            digest = blake3()
            with file.open("rb") as opened:
                for block in iter(partial(opened.read, BLOCK_BYTES), b""):
                    digest.update(block)
            self._hashes[version] = digest.hexdigest()
        return self._hashes[version]


def _read(path: Path) -> _Contents | None:
    """Return None if the receipt is missing or damaged, so that it permits nothing."""
    with contextlib.suppress(OSError, ValueError, RecursionError), path.open("rb") as file:
        return msgspec.json.decode(file.read(RECEIPT_BYTES_MAX), type=_Contents)
    return None
