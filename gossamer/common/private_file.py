"""Files that only their owner may read, such as keys and settings."""

from __future__ import annotations

import os
import shlex
import stat
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.common.fsync import sync


def create_private(path: Path, data: bytes) -> None:
    """Write ``data`` durably to a new file with mode 0600. Raises FileExistsError if ``path`` exists."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync(file.fileno())
    except OSError:
        path.unlink()  # A partial file would block the next attempt.
        raise


def permission_fix(folder: Path) -> str:
    """Return the fix to suggest when this user has no permission to open ``folder`` or its contents."""
    owner = _owner_of(folder)
    if owner is None:
        return "run the command as root    or use a home of your own: --home PATH"
    if owner in (0, os.getuid()):
        return f"take ownership: sudo chown -R {os.getuid()} {shlex.quote(str(folder))}"
    # It may belong to a service, which would break if the owner changed.
    return f"run the command as the owner, user {owner}, or as root    or use a home of your own: --home PATH"


def _owner_of(path: Path) -> int | None:
    """Return the uid that owns ``path`` or its nearest existing parent, or None if permission is denied."""
    for candidate in (path, *path.parents):
        try:
            return candidate.stat().st_uid
        except PermissionError:
            return None
        except OSError:
            continue
    return 0


def read_private(path: Path, error_type: type[GossamerError], *, use: str, risk: str) -> bytes:
    """Read ``path``. Raises FileNotFoundError, or ``error_type`` if it is unreadable or other users can read it.

    For the error message, ``use`` says what the file is needed for and ``risk`` what another user could do with it.
    """
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        data = path.read_bytes()
    except FileNotFoundError:
        raise
    except OSError as error:
        raise error_type(
            f"cannot read {path}: {error.strerror}", why=use, fix=permission_fix(path.parent)
        ) from error
    if mode & 0o077:
        raise error_type(
            f"{path} can be read by other users (mode {mode:04o})",
            why=risk,
            fix=f"chmod 600 {shlex.quote(str(path))}",
        )
    return data
