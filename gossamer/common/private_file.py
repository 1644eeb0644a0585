"""Files that only their owner may read: keys, and settings.

Owns the mode they are made with, and the refusal to read one that others can read too. Never looks at what is in them.
"""

from __future__ import annotations

import os
import shlex
import stat
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.common.fsync import sync


def create_private(path: Path, data: bytes) -> None:
    """Write ``data`` durably to ``path`` with mode 0600. Raises FileExistsError for a file that is there."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync(file.fileno())
    except OSError:
        # Half a key would be in the way of a whole one.
        path.unlink()
        raise


def cure_for_refusal(folder: Path) -> str:
    """What to type where this user may not open ``folder``, or what is in it."""
    owner = _owner_of(folder)
    if owner is None:
        return "type the same as root    or name a home of your own: --home PATH"
    if owner in (0, os.getuid()):
        return f"make it yours: sudo chown -R {os.getuid()} {shlex.quote(str(folder))}"
    # Of a service, perhaps: whoever took it away would end that.
    return f"type the same as its owner, user {owner}, or as root    or name a home of your own: --home PATH"


def _owner_of(path: Path) -> int | None:
    """The user whose ``path`` is, or what there is of the way to it; None where this user may not look."""
    for place in (path, *path.parents):
        try:
            return place.stat().st_uid
        except PermissionError:
            return None
        except OSError:
            continue
    return 0


def read_private(path: Path, error_type: type[GossamerError], *, use: str, risk: str) -> bytes:
    """The bytes of ``path``. Raises FileNotFoundError, or ``error_type`` where it cannot be read, or others can too.

    ``use``: what it is needed for; ``risk``: what somebody else could do with it.
    """
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        data = path.read_bytes()
    except FileNotFoundError:
        raise
    except OSError as error:
        raise error_type(
            f"cannot read {path}: {error.strerror}",
            why=use,
            fix=cure_for_refusal(path.parent),
        ) from error
    if mode & 0o077:
        raise error_type(
            f"{path} can be read by other users (mode {mode:04o})",
            why=risk,
            fix=f"chmod 600 {shlex.quote(str(path))}",
        )
    return data
