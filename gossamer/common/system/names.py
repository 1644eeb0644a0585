"""File names that mean the same on every system. Members apply these rules everywhere, so that all can join a run."""

import re
import sys
from collections.abc import Iterable

_FORBIDDEN = re.compile(r'[\x00-\x1f<>:"/\\|?*]|[ .]\Z')
_DEVICE = re.compile(r"(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *(\.|\Z)", re.IGNORECASE)


def is_portable_name(name: str) -> bool:
    """Return whether ``name`` is an ordinary file in its folder, and not a path, a drive, a stream or a device."""
    return bool(name) and not _FORBIDDEN.search(name) and not _DEVICE.match(name)


def is_portable_path(path: str) -> bool:
    """Return whether the ``/``-separated ``path`` stays inside the folder that it is relative to."""
    return all(map(is_portable_name, path.split("/")))


def stays_inside(path: str) -> bool:
    """Like ``is_portable_path``, but also accept what only this system can store."""
    if sys.platform == "win32":
        return is_portable_path(path)
    return {"", ".."}.isdisjoint(path.split("/"))


def are_distinct(names: Iterable[str]) -> bool:
    """Return whether these are different files even where case is ignored, as on Windows and macOS."""
    folded = [name.upper().casefold() for name in names]
    return len(set(folded)) == len(folded)
