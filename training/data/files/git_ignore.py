"""Decides what git ignores, from the files of rules that apply to a folder. It needs no git."""

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from pathspec.patterns.gitignore.basic import GitIgnoreBasicPattern

from gossamer.common.user_text import UndecodableText, decode_text
from gossamer.training.data.documents import DataError
from gossamer.training.data.read_report import printable_name

IGNORE_FILE = ".gitignore"
RULES_BYTES_MAX = 1 << 20

_EXCLUDES_FILE = re.compile(r'^\s*excludesfile\s*=\s*"?([^"\r\n]*[^"\s])', re.IGNORECASE | re.MULTILINE)


class _Rule(NamedTuple):
    """One line. The library's patterns also match all that is below a match, which the other fields rule out."""

    path: re.Pattern[str]
    name: re.Pattern[str]
    depth: int | None
    ignores: bool
    is_for_folders: bool

    @classmethod
    def parse(cls, line: str) -> _Rule | None:
        line = line if line.endswith("\\ ") else line.rstrip(" ")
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
        return cls(whole.regex, name, depth, bool(whole.include), pattern != line)

    def matches(self, path: str, name: str, *, is_folder: bool) -> bool:
        is_possible = (is_folder or not self.is_for_folders) and self.depth in (None, path.count("/"))
        return bool(is_possible and self.name.search(name) and self.path.search(path))


class _RuleFile:
    def __init__(self, path: Path) -> None:
        self._rules = [rule for line in reversed(_read(path).splitlines()) if (rule := _Rule.parse(line))]
        names = (rule.name.pattern.removeprefix("^") for rule in self._rules)
        self._any_name = re.compile("|".join(names))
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

    @classmethod
    def above(cls, folder: Path, is_boundary: Callable[[Path], bool]) -> IgnoreRules:
        """Return the rules of ``folder``, and those of the repository around it unless that ignores the folder.

        The search for the repository ends at a folder that ``is_boundary``.
        """
        for top in (folder, *folder.parents):
            if is_boundary(top):
                break
            if os.path.lexists(top / ".git"):
                if rules := cls().reading(top).down(top, folder.relative_to(top).parts):
                    return rules
                break
        return cls().reading(folder)

    def reading(self, folder: Path) -> IgnoreRules:
        """Add the rules that ``folder`` itself has. A repository inside another starts afresh."""
        files = self.files
        if os.path.lexists(folder / ".git"):
            files = tuple((rules, "") for path in _excludes(folder) if (rules := _RuleFile(path)))
        own = _RuleFile(folder / IGNORE_FILE)
        return IgnoreRules(((own, ""), *files) if own else files)

    def inside(self, name: str) -> IgnoreRules:
        return IgnoreRules(tuple((rules, f"{path}{name}/") for rules, path in self.files))

    def down(self, folder: Path, names: tuple[str, ...]) -> IgnoreRules | None:
        """Return the rules of a folder below this ``folder``, or None if it is ignored."""
        rules = self
        for name in names:
            if rules.ignores(name, is_folder=True):
                return None
            rules = rules.inside(name).reading(folder := folder / name)
        return rules

    def ignores(self, name: str, *, is_folder: bool) -> bool:
        for rules, path in self.files:
            if (verdict := rules.verdict(path, name, is_folder=is_folder)) is not None:
                return verdict
        return False


def _excludes(top: Path) -> Iterator[Path]:
    """Yield the repository's own file of rules, and then the user's."""
    yield top / ".git" / "info" / "exclude"
    home = Path(os.path.expanduser("~"))
    settings = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config") / "git"
    configs = (settings / "config", home / ".gitconfig", top / ".git" / "config")
    named = [path for config in configs for path in _EXCLUDES_FILE.findall(_read(config))]
    yield top / os.path.expanduser(named[-1]) if named else settings / "ignore"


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
