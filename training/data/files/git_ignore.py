"""Decides which entries of a folder are ignored.

In a repository, git says so. The files of rules are also read here, because they count where git does not apply them:
outside a repository, without git, and in UTF-16.
"""

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from pathspec.patterns.gitignore.basic import GitIgnoreBasicPattern

from gossamer.common.user_text import UndecodableText, decode_text
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.git_listing import Kept, kept_by_git, key_of
from gossamer.training.data.read_report import printable_name

IGNORE_FILE = ".gitignore"
RULES_BYTES_MAX = 1 << 20

_CLASSES = {
    "[:alnum:]": "0-9A-Za-z",
    "[:alpha:]": "A-Za-z",
    "[:blank:]": " \t",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:punct:]": '"-.!:-@^-`{-~',
    "[:space:]": " \t-\r",
    "[:upper:]": "A-Z",
    "[:xdigit:]": "0-9A-Fa-f",
}
"""The library does not translate these."""
_CLASS = re.compile("|".join(map(re.escape, _CLASSES)))


class _Rule(NamedTuple):
    """One line. The library's patterns also match all that is below a match, which the other fields rule out."""

    path: re.Pattern[str]
    name: re.Pattern[str]
    depth: int | None
    ignores: bool
    is_for_folders: bool

    @classmethod
    def parse(cls, line: str, *, any_case: bool) -> _Rule | None:
        """``any_case`` widens only the rules that ignore."""
        line = _CLASS.sub(
            lambda found: _CLASSES[found[0]], line if line.endswith("\\ ") else line.rstrip(" ")
        )
        pattern = line.removesuffix("/")
        try:
            whole = GitIgnoreBasicPattern(pattern)
            parts = pattern.removeprefix("!").split("/")
            name = GitIgnoreBasicPattern("/" + parts[-1]).regex
        except ValueError, re.error:  # Git skips such lines too.
            return None
        if not (whole.regex and name):
            return None
        depth = len(parts) - 1 - (not parts[0]) if len(parts) > 1 and "**" not in parts else None
        flags = re.IGNORECASE if any_case and whole.include else re.NOFLAG
        path, name = (re.compile(each.pattern, flags) for each in (whole.regex, name))
        return cls(path, name, depth, bool(whole.include), pattern != line)

    def matches(self, path: str, name: str, *, is_folder: bool) -> bool:
        is_possible = (is_folder or not self.is_for_folders) and self.depth in (None, path.count("/"))
        return bool(is_possible and self.name.search(name) and self.path.search(path))


class _RuleFile:
    def __init__(self, path: Path, *, any_case: bool) -> None:
        lines = reversed(key_of(_read(path)).splitlines())
        self._rules = [rule for line in lines if (rule := _Rule.parse(line, any_case=any_case))]
        names = (rule.name.pattern.removeprefix("^") for rule in self._rules)
        self._any_name = re.compile("|".join(names), re.IGNORECASE if any_case else re.NOFLAG)
        """Dismisses most files with one match."""

    def __bool__(self) -> bool:
        return bool(self._rules)

    def verdict(self, folder: str, name: str, *, is_folder: bool) -> bool | None:
        if not self._any_name.match(name):
            return None
        matching = (rule for rule in self._rules if rule.matches(folder + name, name, is_folder=is_folder))
        return next((rule.ignores for rule in matching), None)


@dataclass(frozen=True, slots=True)
class IgnoreRules:
    """The rules for the entries of one folder."""

    files: tuple[tuple[_RuleFile, str], ...] = ()
    """In the order of precedence, each with the path from its own folder to this one."""
    kept: Kept | None = None
    """What git keeps here, if it has a say."""
    any_case: bool = True

    @classmethod
    def from_strictest(cls, folder: Path, is_boundary: Callable[[Path], bool]) -> Iterator[IgnoreRules]:
        """Yield ever fewer rules for ``folder``, in case that the earlier ones leave nothing of it.

        The search for a repository around it ends at a folder that ``is_boundary``.
        """
        above = takewhile(lambda each: not is_boundary(each), (folder, *folder.parents))
        top = next(filter(is_repository, above), folder)
        for any_case in (True, False):
            rules = cls(any_case=any_case)._with_files_of(top).down(top, folder.relative_to(top).parts)
            if rules is not None:
                yield rules._with_answer(top, folder)
        yield cls()._with_files_of(folder)
        yield cls()

    def reading(self, folder: Path) -> IgnoreRules:
        """Add the rules that ``folder`` itself has. A repository inside another starts afresh."""
        return self._with_files_of(folder)._with_answer(folder, folder)

    def _with_files_of(self, folder: Path) -> IgnoreRules:
        paths, files = [folder / IGNORE_FILE], self.files
        if is_repository(folder):
            paths, files = [*paths, folder / ".git" / "info" / "exclude"], ()
        own = ((rules, "") for path in paths if (rules := _RuleFile(path, any_case=self.any_case)))
        return replace(self, files=(*own, *files))

    def _with_answer(self, top: Path, folder: Path) -> IgnoreRules:
        kept = kept_by_git(top, folder, any_case=self.any_case) if is_repository(top) else None
        return self if kept is None else replace(self, kept=kept)

    def inside(self, name: str) -> IgnoreRules:
        name = key_of(name)
        files = tuple((rules, f"{path}{name}/") for rules, path in self.files)
        return replace(self, files=files, kept=self.kept and self.kept.get(name, {}))

    def down(self, folder: Path, names: tuple[str, ...]) -> IgnoreRules | None:
        """Return the rules of a folder below this ``folder``, or None if it is ignored."""
        rules = self
        for name in names:
            if rules.ignores(folder := folder / name, is_folder=True):
                return None
            rules = rules.inside(name).reading(folder)
        return rules

    def ignores(self, entry: os.DirEntry[str] | Path, *, is_folder: bool) -> bool:
        name = key_of(entry.name)
        if self.kept is not None and name not in self.kept and _could_be_listed(entry):
            return True
        return self.matches(name, is_folder=is_folder)

    def matches(self, name: str, *, is_folder: bool) -> bool:
        """Return whether the files of rules ignore ``name``."""
        for rules, path in self.files:
            if (verdict := rules.verdict(path, name, is_folder=is_folder)) is not None:
                return verdict
        return False


def is_repository(folder: Path) -> bool:
    return os.path.lexists(folder / ".git")


def _could_be_listed(entry: os.DirEntry[str] | Path) -> bool:
    """Git lists no empty or unreadable folder, and no pipe, whatever its rules say."""
    return entry.is_symlink() or entry.is_file() or any(files for _, _, files in os.walk(entry))


def _read(path: Path) -> str:
    """Git compares bytes, so any code page will do. Raises DataError, because lost rules could expose files."""
    try:
        if not path.is_file():
            return ""
        with path.open("rb") as file:
            return decode_text(file.read(RULES_BYTES_MAX), "surrogateescape")
    except UndecodableText as error:
        raise DataError(
            f"cannot read {printable_name(path)}: {error}",
            why="it says which files are not data",
            fix=error.fix(path),
        ) from error
    except OSError, ValueError:
        return ""
