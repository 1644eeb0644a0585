"""Lists the files of a data folder, without secrets, trash, hidden files, what git ignores and a node's own files."""

import os
import re
import stat
from collections.abc import Iterator
from functools import cache, lru_cache, partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from gossamer.training.data.documents import DataError
from gossamer.training.data.files.git_ignore import IGNORE_FILE, IgnoreRules, is_repository
from gossamer.training.data.files.git_listing import has_git
from gossamer.training.data.files.secrets import secret_in
from gossamer.training.data.read_report import (
    LINKED_FROM_OUTSIDE,
    WITHOUT_GIT,
    ReadReport,
    SkipReason,
    printable_name,
)

FILES_MAX = 1_000_000
REMEMBERED_FILES = 1 << 16
"""A command plans its reading several times, and this many files are opened only once for that."""
NODE_FILES = {"identity.key", "testnet.json"}
"""A directory with one of these files is the home of a node or a testnet."""
IN_HOME = NODE_FILES | {
    "config.toml",
    "data-notes",
    "day_traffic.json",
    "earlier_traffic.json",
    "hub_receipts",
    "logs",
    "node.lock",
    "privacy",
    "runs",
    "tokens",
}
"""What a node creates in its home. Other files there may be the user's data, as in a container with one volume."""
_SYSTEM_FOLDER = re.compile(
    r"[$#@]recycle(\.bin)?|recycle[rd]|\.?trash(es|-\d+)?|network trash folder|\.?temporary ?items"
    r"|system volume information|lost\+found|found\.\d{3}|__macosx|@eadir|[#~]snapshot|@recently-snapshot"
    r"|\$(windows\.~\w+|sysreset|winreagent)|windows\.old|config\.msi|msocache",
    re.IGNORECASE,
)
"""Where Windows, macOS, Linux and network drives keep deleted files, earlier versions and their own data."""
_ANY_NAME = "\0"
"""Only a rule that ignores everything matches this."""


class FoundFile(NamedTuple):
    path: Path
    name: str
    size: int
    """-1 for a pipe or a device."""
    changed_ns: int


def walk(root: Path, home: Path | None, report: ReadReport) -> list[FoundFile]:
    """Return the file ``root``, or the files below it. Raises DataError, or OSError if ``root`` is unreadable."""
    home = _real(home) if home else None
    if _belongs_to_node(root, home) or _is_home(root):
        raise DataError(
            f"{printable_name(root)} is a node's own home, or inside it",
            why="it holds keys and checkpoints, which are not training data",
            fix="keep your data in a separate folder, and pass that",
        )
    if not root.is_dir():
        return [_named_file(root)]
    is_published = _is_download(root) or _is_shared_copy(root)
    for rules in chain(() if is_published else IgnoreRules.from_strictest(_real(root), _is_home), [None]):
        found = _Walk(root, home, rules)
        if not found.is_ignored_as_a_whole:  # The user named this folder, so git cannot rule out all of it.
            break
    report.add(found.report.counts())
    return found.files


def _named_file(path: Path) -> FoundFile:
    file = _found(path, path.name, path.stat())
    if secret := secret_in(str(path), file.size, (path.name, _real(path).name)):
        raise DataError(
            f"{printable_name(path)} is a {secret.value[0]}",
            why="a model can repeat what it has learned, so secrets are never training data",
            fix="pass other data: --data PATH",
        )
    return file


class _Walk:
    """Follows links, and visits each folder once. Without ``rules``, git has no say."""

    def __init__(self, root: Path, home: Path | None, rules: IgnoreRules | None) -> None:
        self.files: list[FoundFile] = []
        self.report = ReadReport()
        self._root, self._home, self._rules = _real(root), home, rules
        self._finds_secrets = not _is_shared_copy(root)
        self._is_users = self._finds_secrets and not _is_download(root)
        self._rules_below = cache(partial(rules.down, self._root)) if rules else None
        self._has_ignored = False
        self._visited: set[str] = set()
        """Real paths, because some network drives give all folders the same inode number."""
        if rules and not has_git() and any(map(is_repository, self._root.parents)):
            self.report.note(WITHOUT_GIT)
        folders = list(self._visit(root, "", rules))[::-1]
        while folders:
            folder, prefix, rules = folders.pop()
            try:
                folders += list(self._visit(folder, prefix, rules))[::-1]
            except OSError:
                self.report.skip(SkipReason.UNREADABLE, prefix.removesuffix("/"))

    @property
    def is_ignored_as_a_whole(self) -> bool:
        """A folder whose content is ignored often keeps a readme, so that git has something to track."""
        if not self._has_ignored or self._rules is None:
            return False
        only_readme = all(file.name.lower().startswith("readme") for file in self.files)
        return not self.files or (only_readme and self._rules.matches(_ANY_NAME, is_folder=False))

    def _visit(
        self, folder: Path, prefix: str, rules: IgnoreRules | None
    ) -> Iterator[tuple[Path, str, IgnoreRules | None]]:
        """Collect the files of ``folder``, and yield its folders. Raises OSError."""
        entries = self._entries(folder)
        if rules and prefix and any(entry.name in (IGNORE_FILE, ".git") for entry in entries):
            rules = rules.reading(_real(folder))
        if rules and any(entry.name == ".git" for entry in entries) and not has_git():
            self.report.note(WITHOUT_GIT)
        for entry in entries:
            name = prefix + entry.name
            try:
                if not self._admits(entry, name, rules):
                    continue
                if entry.is_dir():
                    yield folder / entry.name, f"{name}/", rules and rules.inside(entry.name)
                else:
                    self._add(_found(folder / entry.name, name, entry.stat()))
            except OSError:
                self.report.skip(SkipReason.UNREADABLE, name)

    def _entries(self, folder: Path) -> list[os.DirEntry[str]]:
        if (real := os.path.realpath(folder)) in self._visited or _belongs_to_node(folder, self._home):
            return []
        self._visited.add(real)
        with os.scandir(folder) as scanned:
            entries = sorted(scanned, key=lambda entry: entry.name)
        return entries if NODE_FILES.isdisjoint(entry.name for entry in entries) else []

    def _admits(self, entry: os.DirEntry[str], name: str, rules: IgnoreRules | None) -> bool:
        """Report why not. Raises OSError."""
        if _is_hidden(entry.name):
            return False
        is_folder = entry.is_dir()
        shown = f"{name}/" if is_folder else name
        # Windows links folders with junctions, which are no symbolic links.
        is_link = entry.is_symlink() or (
            is_folder and getattr(entry.stat(follow_symlinks=False), "st_reparse_tag", False)
        )
        target = _real(Path(entry.path)) if is_link else None
        if target and _belongs_to_node(target, self._home):
            return False
        if self._is_users and self._is_in_system_folder(entry, target):
            self.report.skip(SkipReason.SYSTEM_FOLDER, shown)
            return False
        if entry.name.startswith("."):  # A file with the name of a trash folder, or one in a download.
            return False
        if (rules and rules.ignores(entry, is_folder=is_folder)) or (target and self._ignores(target)):
            self.report.skip(SkipReason.IGNORED, shown)
            self._has_ignored = True
            return False
        names = (entry.name, target.name) if target else (entry.name,)
        if self._finds_secrets and not is_folder and (secret := _secret_of(entry, names)):
            self.report.skip(secret, name)
            return False
        if target and self._is_users and not target.is_relative_to(self._root):
            self.report.note(LINKED_FROM_OUTSIDE, shown)
        return True

    def _is_in_system_folder(self, entry: os.DirEntry[str], target: Path | None) -> bool:
        """The folders above the root do not count, because the user has named it."""
        folders = [entry.name] if entry.is_dir() else []
        if target:
            above = (target, *target.parents) if entry.is_dir() else target.parents
            folders += [each.name for each in above if not self._root.is_relative_to(each)]
        return any(map(_SYSTEM_FOLDER.fullmatch, folders))

    def _ignores(self, target: Path) -> bool:
        """Return whether a link leads to something in this folder that git ignores."""
        if self._rules_below is None or self._root not in target.parents:
            return False
        rules = self._rules_below(target.parent.relative_to(self._root).parts)
        return rules is None or rules.ignores(target, is_folder=target.is_dir())

    def _add(self, file: FoundFile) -> None:
        self.files.append(file)
        if len(self.files) > FILES_MAX:
            raise DataError(
                f"there are more than {FILES_MAX:,} files in {printable_name(self._root)}",
                why="every file is scanned before training starts",
                fix="pass a folder with fewer files, or put many texts in one .jsonl file",
            )


def _is_hidden(name: str) -> bool:
    """A hidden trash folder is named like any other."""
    return (name.startswith(".") and not _SYSTEM_FOLDER.fullmatch(name)) or name.lower() == "desktop.ini"


def _secret_of(entry: os.DirEntry[str], names: tuple[str, ...]) -> SkipReason | None:
    status = entry.stat()
    version = status.st_ino, status.st_mtime_ns, status.st_ctime_ns
    return _remembered_secret(os.path.abspath(entry.path), _size(status), names, version)


@lru_cache(REMEMBERED_FILES)
def _remembered_secret(path: str, size: int, names: tuple[str, ...], version: object) -> SkipReason | None:
    return secret_in(path, size, names)


def _found(path: Path, name: str, status: os.stat_result) -> FoundFile:
    return FoundFile(path, name, _size(status), status.st_mtime_ns)


def _size(status: os.stat_result) -> int:
    return status.st_size if stat.S_ISREG(status.st_mode) else -1


def _is_home(folder: Path) -> bool:
    return any(os.path.lexists(folder / name) for name in NODE_FILES)


def _is_download(folder: Path) -> bool:
    """Return whether ``folder`` is a snapshot in the Hub's cache, or our folder OWNER+NAME of links into that."""
    folder = _real(folder)
    return (folder.parent.name == "gossamer" and "+" in folder.name) or any(
        each.name == "snapshots" and each.parent.name.startswith(("datasets--", "models--"))
        for each in folder.parents
    )


def _is_shared_copy(folder: Path) -> bool:
    """Return whether ``folder`` is in a run's folder. All members must read all of its files."""
    runs = _real(folder).parent.parent
    return runs.name == "runs" and _is_home(runs.parent)


def _belongs_to_node(path: Path, home: Path | None) -> bool:
    if home is None or not (real := _real(path)).is_relative_to(home):
        return False
    inside = real.relative_to(home).parts
    return not inside or inside[0] in IN_HOME


def _real(path: Path) -> Path:
    """Resolve symlinks. Unlike ``Path.resolve``, this tolerates loops."""
    return Path(os.path.realpath(path))
