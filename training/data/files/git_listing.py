"""Asks git which files of a repository it does not ignore."""

import os
import shutil
import subprocess
import tempfile
import unicodedata
from pathlib import Path

from gossamer.common.system import shell
from gossamer.training.data.documents import DataError
from gossamer.training.data.read_report import printable_name

WAIT_S_MAX = 600

type Kept = dict[str, Kept | None]
"""A folder's entries by ``key_of``. Git does not look into those with None: files, links and repositories."""

_OF_A_REPOSITORY = ("GIT_DIR", "GIT_WORK_TREE", "GIT_COMMON_DIR", "GIT_OBJECT_DIRECTORY")
"""Git sets these for its hooks, where they describe the hook's repository."""


def has_git() -> bool:
    return shutil.which("git") is not None


def key_of(name: str) -> str:
    """On a Mac, git prints accents in another form than the file system does."""
    return unicodedata.normalize("NFC", name)


def kept_by_git(top: Path, folder: Path, *, any_case: bool) -> Kept | None:
    """Return what git keeps below ``folder``, or None without git or a repository at ``top``. Raises DataError.

    With ``any_case``, a file must be kept both where letter case matters and where it does not.
    """
    if not has_git() or (paths := _list(top, folder, "core.ignoreCase=false" if any_case else "")) is None:
        return None
    if any_case:
        paths &= _list(top, folder, "core.ignoreCase=true") or set()
    kept: Kept = {}
    for path in paths:
        *folders, name = key_of(os.fsdecode(path)).removesuffix("/").split("/")
        entries = kept
        for each in folders:
            inside = entries[each] = entries.get(each) or {}
            entries = inside
        entries[name] = None
    return kept


def _list(top: Path, folder: Path, setting: str) -> set[bytes] | None:
    """An empty index lets the rules apply to tracked files too. A repository's monitor could be any program."""
    settings = [word for each in ("core.fsmonitor=", setting) if each for word in ("-c", each)]
    up = os.path.relpath(top, folder)  # The user may have typed the path in another case.
    place = ["-C", str(folder), f"--git-dir={up}/.git", f"--work-tree={up}"]
    environ = {name: value for name, value in os.environ.items() if name not in _OF_A_REPOSITORY}
    try:
        with tempfile.TemporaryDirectory(prefix="gossamer-") as empty:
            done = subprocess.run(  # noqa: S603
                ["git", *settings, *place, "ls-files", "-z", "--others", "--exclude-standard"],  # noqa: S607
                env=environ | {"GIT_INDEX_FILE": os.path.join(empty, "index"), "LC_ALL": "C"},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=WAIT_S_MAX,
                check=False,
            )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _no_answer(top, str(error)) from error
    if done.returncode == 0:
        return set(filter(None, done.stdout.split(b"\0")))
    if b"not a git repository" in done.stderr or b"invalid gitfile" in done.stderr:
        return None
    raise _no_answer(top, done.stderr.decode(errors="replace").strip().rpartition("\n")[2])


def _no_answer(top: Path, reason: str) -> DataError:
    return DataError(
        f"git cannot say what it ignores in {printable_name(top)}",
        why=f"those files are never training data, and git failed with: {reason}",
        fix=[
            f"repair what this command reports: {shell.join(['git', '-C', str(top), 'status'])}",
            "or copy the data to a folder outside the repository",
        ],
    )
