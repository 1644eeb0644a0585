"""Files that people have, as documents.

Owns which files of a folder are read, and what is said of the others. Never reads a node's own home, and never holds a
whole file in memory.

Relies on: ``training.data.encodings`` for telling what is text.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TextIO

from gossamer.training.data.documents import DataError, Document, Text
from gossamer.training.data.encodings import BLOCK, DAMAGE, how_written, open_text
from gossamer.training.data.read_report import Account, LeftOut, shown

FILES_MAX = 1_000_000
SECTION_CHARACTERS = 1 << 20
"""A longer file is read as several documents."""
NODE_FILES = {"identity.key", "testnet.json"}
"""A folder with one of these is a node's home, or that of a testnet."""
IN_HOME = NODE_FILES | {"config.toml", "day_traffic.json", "logs", "node.lock", "runs", "tokens"}
"""What a node puts into its home. Beside it people may keep their data, as in a container with one volume."""

INSTEAD = (
    ((".xlsx", ".xls", ".ods"), "save the sheet as CSV in UTF-8, and name that file"),
    ((".docx", ".doc", ".odt", ".rtf", ".pdf"), "save it as plain text in UTF-8, and name that file"),
    ((".zip", ".tar.gz", ".tgz", ".tar", ".7z"), "unpack it, and name the folder"),
    ((".npz",), "name the file with labelled examples itself: --data FOLDER/FILE.npz"),
)
"""What to do with files that are no text, by the ends of their names."""


class Found(NamedTuple):
    """A file, and what tells whether it has changed."""

    path: Path
    name: str
    """As people may be shown it."""
    size: int
    changed_ns: int


def find_files(root: Path, without: Path | None, account: Account) -> list[Found]:
    """The file ``root``, or all files below it that are not hidden. Raises DataError where that cannot be read.

    Links are followed and each folder is entered once. Nothing is read of the node that lives in ``without``, nor in
    another node's home.
    """
    home = _real(without) if without else None
    files: list[Found] = []
    try:
        if _is_the_nodes(root, home) or (root.is_dir() and not NODE_FILES.isdisjoint(os.listdir(root))):
            raise DataError(
                f"{shown(root)} is a node's own home, or in it",
                why="its keys and checkpoints lie there, and are nothing to learn from",
                fix="keep your data in a folder of its own, and name that one",
            )
        if not root.is_dir():
            return [_found(root, root.name, root.stat())]
        for file in _below(root, home, account):
            files.append(file)
            if len(files) > FILES_MAX:
                raise DataError(
                    f"there are more than {FILES_MAX:,} files in {shown(root)}",
                    why="each is looked at before training begins",
                    fix="name a folder with fewer, or put many texts in one .jsonl file",
                )
    except OSError as error:
        raise unreadable(root, error) from error
    return files


def unreadable(path: Path, error: Exception) -> DataError:
    """What is said when a file or folder cannot be read."""
    reason = error.strerror if isinstance(error, OSError) and error.strerror else error
    return DataError(
        f"cannot read {shown(path)}: {reason}",
        why="without data there is nothing to train on",
        fix="name an existing file or folder that you may read"
        if isinstance(error, OSError) and error.errno
        else "take it away, or write it again: it is damaged",
    )


def _below(root: Path, home: Path | None, account: Account) -> Iterator[Found]:
    """Raises OSError where ``root`` itself cannot be read."""
    folders, entered = [root], set[tuple[int, int]]()
    while folders:
        folder = folders.pop()
        inner = []
        try:
            status = folder.stat()
            place = status.st_dev, status.st_ino
            entries = [] if place in entered or _is_the_nodes(folder, home) else _entries(folder)
            entered.add(place)
        except OSError:
            if folder == root:
                raise
            account.leave_out(LeftOut.CLOSED, str(folder.relative_to(root)))
            continue
        for entry in entries:
            path = folder / entry.name
            try:
                if entry.is_dir():
                    inner.append(path)
                elif not (entry.is_symlink() and _is_the_nodes(path, home)):
                    yield _found(path, str(path.relative_to(root)), entry.stat())
            except OSError:
                account.leave_out(LeftOut.CLOSED, str(path.relative_to(root)))
        folders += reversed(inner)


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """What is in ``folder`` and not hidden, or nothing where a node lives."""
    with os.scandir(folder) as found:
        entries = sorted(found, key=lambda entry: entry.name)
    if not NODE_FILES.isdisjoint(entry.name for entry in entries):
        return []
    return [entry for entry in entries if not entry.name.startswith(".")]


def _is_the_nodes(path: Path, home: Path | None) -> bool:
    """Whether ``path`` is the node's home, or something that the node has put there."""
    if home is None or not (real := _real(path)).is_relative_to(home):
        return False
    inside = real.relative_to(home).parts
    return not inside or inside[0] in IN_HOME


def _real(path: Path) -> Path:
    """Without links. Path.resolve has no answer to those that lead to themselves."""
    return Path(os.path.realpath(path))


def _found(path: Path, name: str, status: os.stat_result) -> Found:
    size = status.st_size if stat.S_ISREG(status.st_mode) else -1
    return Found(path, name, size, status.st_mtime_ns)


@dataclass(frozen=True, slots=True)
class TextFile:
    """A file that is text."""

    path: Path
    size: int
    encoding: str

    @classmethod
    def look(cls, file: Found, account: Account) -> TextFile | None:
        """``file`` as text, or None with the reason in ``account``."""
        if file.size <= 0:
            account.leave_out(LeftOut.EMPTY if file.size == 0 else LeftOut.NO_TEXT, file.name)
            return None
        try:
            written = how_written(file.path, file.size)
        except PermissionError:
            written = LeftOut.CLOSED
        except DAMAGE:
            written = LeftOut.DAMAGED
        if isinstance(written, LeftOut):
            account.leave_out(written, file.name)
            return None
        if written.encoding == "cp1252":
            account.read_as_western(file.name)
        if written.damaged:
            account.repaired(file.name)
        return cls(file.path, file.size, written.encoding)

    def open(self) -> TextIO:
        """The text, with line breaks as they are on Unix."""
        return open_text(self.path, self.size, self.encoding)

    def documents(self) -> Iterator[Text]:
        """All of it, or its sections where it is long."""
        with self.open() as stream:
            held = ""
            while block := stream.read(BLOCK):
                held += block
                while len(held) > SECTION_CHARACTERS:
                    end = line_end(held, 0, SECTION_CHARACTERS)
                    yield Text(held[:end], ends=False)
                    held = held[end:]
            if held:
                yield Text(held)


class Texts:
    """Text files as documents, which may be read again and again."""

    def __init__(self, root: Path, files: list[Found]) -> None:
        self._root = root
        self._files = files
        self._known: dict[Path, TextFile | None] = {}

    def documents(self, account: Account) -> Iterator[Document]:
        """Everything that is text. Raises DataError where nothing is."""
        for file in self._files:
            if file.path not in self._known:
                self._known[file.path] = TextFile.look(file, account)
            if (text := self._known[file.path]) is None:
                continue
            account.files += 1
            account.documents += 1
            try:
                yield from text.documents()
            except DAMAGE as error:
                raise unreadable(file.path, error) from error
        if not account.files:
            raise DataError(
                f"there is no text in {shown(self._root)}",
                why=f"left out: {account.left_out}"
                if account.left_out
                else "nothing is there but hidden files and the node's own, if any",
                fix=next(
                    (
                        fix
                        for file in self._files
                        for suffixes, fix in INSTEAD
                        if file.name.lower().endswith(suffixes)
                    ),
                    "put text files there, or name another file or folder",
                ),
            )


def line_end(text: str, start: int, end: int) -> int:
    """Where to cut ``text`` in the second half of ``start`` to ``end``: behind a line, else a word, else at ``end``."""
    middle = (start + end + 1) // 2
    return text.rfind("\n", middle, end) + 1 or text.rfind(" ", middle, end) + 1 or end
