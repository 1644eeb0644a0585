"""Files that only their owner may read, such as keys and settings."""

import contextlib
import os
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.common.system import access
from gossamer.common.system.files import delete, replace, sync


def create_private(path: Path, data: bytes) -> None:
    """Write ``data`` durably to a new private file. Raises FileExistsError if ``path`` exists."""
    descriptor = access.create_private_file(path)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync(file.fileno())
    except OSError:
        path.unlink()  # A partial file would block the next attempt.
        raise


def write_atomically(path: Path, data: bytes) -> None:
    """Replace ``path`` with a private file. Even a power cut leaves the old or the new one. Raises OSError."""
    partial = path.with_name(f".{path.name}.{os.getpid()}.partial")
    delete(partial)  # A crash may have left one behind.
    create_private(partial, data)
    replace(partial, path, durable=True)


def check_drive(folder: Path, error_type: type[GossamerError]) -> None:
    """Raise ``error_type`` if other users could read even a private file in ``folder``."""
    probe, readers = folder / f".{os.getpid()}.probe", ""
    with contextlib.suppress(OSError):  # Whatever writes there next says what is wrong.
        try:
            os.close(access.create_private_file(probe))
            readers = access.other_readers(probe)
        finally:
            delete(probe)
    if readers:
        raise error_type(
            f"the drive of {folder} cannot hold a home, because its file system has no permissions",
            why=f"as on exFAT or FAT, other users could read this node's keys there ({readers})",
            fix="put the home on another drive, and always pass: --home PATH    data and exports can stay on this one",
        )


def read_private(path: Path, error_type: type[GossamerError], *, use: str, risk: str) -> bytes:
    """Read ``path``. Raises FileNotFoundError, or ``error_type`` if it is unreadable or other users can read it.

    For the error message, ``use`` says what the file is needed for and ``risk`` what another user could do with it.
    """
    try:
        data = path.read_bytes()
        readers = access.other_readers(path)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise error_type(
            f"cannot read {path}: {error.strerror}", why=use, fix=access.permission_fix(path.parent)
        ) from error
    if readers:
        check_drive(path.parent, error_type)
        raise error_type(
            f"{path} can be read by other users ({readers})", why=risk, fix=access.privacy_fix(path)
        )
    return data
