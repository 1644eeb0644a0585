"""The home: the paths of a node's files, the lock that allows one daemon per home, and disk error messages.

A home is a single folder if the user names one. Otherwise it consists of the platform's configuration, data
and state folders. All folders are private, even if they existed before.
The system releases the lock however the process dies.
"""

import contextlib
import errno
import hashlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

import platformdirs

from gossamer.common.errors import DiskFull, GossamerError, leaves
from gossamer.common.private_file import write_atomically
from gossamer.common.system import files, locks, shell
from gossamer.common.system.access import (
    create_private_folder,
    other_readers,
    permission_fix,
    restrict_folder,
)
from gossamer.node.home.run_files import SWARM_KEY

SOCKET_PATH_BYTES_MAX = 100
"""Unix socket paths are limited to 104 bytes on macOS and 108 on Linux, including the terminating zero."""
SHORT_FOLDER = Path("/tmp")  # noqa: S108 - TMPDIR and XDG_RUNTIME_DIR differ between a login, cron and sudo
DAY_TRAFFIC_FILE, EARLIER_TRAFFIC_FILE = "day_traffic.json", "earlier_traffic.json"
SPEC_FILE = "spec.cbor"
BASE_FOLDER = "base"
CONTINUED_FOLDER = "continued"
_FULL = (errno.ENOSPC, errno.EDQUOT)
_DENIED = (errno.EACCES, errno.EPERM)


class AlreadyRunning(GossamerError):
    """Another daemon holds this home."""


class HomeError(GossamerError):
    """The home is not writable, or contains files that this user cannot open."""


@dataclass(frozen=True)
class Home:
    """Other processes receive it whole, because none of its folders tells where the others are."""

    config_folder: Path
    data_folder: Path
    state_folder: Path

    def adapt_commands(self, text: str) -> str:
        """Rewrite the commands in a message so that they refer to this home. Only the command line knows how."""
        return text

    def adapting(self, adapt_commands: Callable[[str], str]) -> Home:
        vars(adapted := replace(self)).update(adapt_commands=adapt_commands)
        return adapted

    @classmethod
    def at(cls, folder: Path) -> Home:
        """Return the home that the user has named."""
        # Unlike Path.expanduser, this does not raise an error for an unknown user.
        folder = Path(os.path.expanduser(folder)).resolve()
        return cls(folder, folder, folder)

    @classmethod
    def locate(cls, folder: Path | None, environ: Mapping[str, str]) -> Home:
        if folder is not None:
            return cls.at(folder)
        if named := environ.get("GOSSAMER_HOME"):
            return cls.at(Path(named))
        paths = platformdirs.PlatformDirs("gossamer", appauthor=False)
        return cls(paths.user_config_path, paths.user_data_path, paths.user_state_path)

    @property
    def config_file(self) -> Path:
        return self.config_folder / "config.toml"

    @property
    def identity_file(self) -> Path:
        """The private key."""
        return self.data_folder / "identity.key"

    @property
    def runs_folder(self) -> Path:
        return self.data_folder / "runs"

    @property
    def specs_folder(self) -> Path:
        """The run specs that ``gossamer run --model`` has written."""
        return self.config_folder / "specs"

    @property
    def logs_folder(self) -> Path:
        return self.state_folder / "logs"

    @property
    def lock_file(self) -> Path:
        """Locked by the running daemon. Contains its process id."""
        return self.state_folder / "node.lock"

    @property
    def control_socket(self) -> Path:
        """The daemon's unix socket. It moves to SHORT_FOLDER if the home's path is too long for a socket.

        It is next to the lock file because the platform's runtime folder depends on the login session.
        On Windows, it is a file that says how to reach the daemon (``node.daemon.control.endpoints``).
        """
        if sys.platform == "win32":
            return self.state_folder / "control.json"
        path = self.state_folder / "control.sock"
        if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
            return path
        digest = hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
        return SHORT_FOLDER / f"gossamer-{os.getuid()}-{digest}" / "control.sock"

    def swarm_key_file(self, run: bytes) -> Path:
        """Return the path of a private swarm's key. An open swarm has no such file."""
        return self.run_folder(run) / SWARM_KEY

    def run_folder(self, run: bytes) -> Path:
        return self.runs_folder / run.hex()[:16]

    def random_base_folder(self, unpinned: bytes) -> Path:
        """Return where the weights for the spec with this id are drawn. The id of its run depends on them."""
        return self.runs_folder / f".drawn-{unpinned.hex()[:16]}"

    def data_notes_folder(self, run: bytes) -> Path:
        """It holds some of the member's own records, so it is outside the run's folder, from which peers are served."""
        return self.data_folder / "data-notes" / run.hex()[:16]

    @property
    def privacy_folder(self) -> Path:
        """The ledger of privacy budgets. It outlives all runs."""
        return self.data_folder / "privacy"

    def remember_run(self, run: bytes) -> None:
        """Make ``run`` the one that ``gossamer run`` resumes by default."""
        self.create()
        write_atomically(self.runs_folder / "current", f"{run.hex()}\n".encode())

    def forget_run(self) -> None:
        (self.runs_folder / "current").unlink(missing_ok=True)

    def remembered_run(self) -> bytes | None:
        try:
            with self.translate_errors():
                run = bytes.fromhex((self.runs_folder / "current").read_text("ascii"))
        except FileNotFoundError, ValueError:
            return None
        return run if len(run) == 32 else None

    def last_run(self) -> bytes:
        run = self.remembered_run()
        if run is None:
            raise GossamerError(
                "no run to take part in",
                why="this home has not joined one yet",
                fix=[
                    "join one: gossamer join 'INVITE'",
                    "or fine-tune a model: gossamer run --model NAME --data PATH",
                    "or write one and start it: "
                    + shell.in_order("gossamer train new run.toml", "gossamer run --run run.toml"),
                ],
            )
        return run

    def create(self) -> None:
        """Create the folders, or make them private. Files keep their modes, because some are links to the user's."""
        with_records = (self.data_folder / "tokens", self.data_folder / "data-notes")
        folders = (
            self.config_folder,
            self.data_folder,
            self.state_folder,
            self.runs_folder,
            self.logs_folder,
            *with_records,  # The home itself may be a volume that belongs to someone else.
            self.control_socket.parent,
        )
        for folder in folders:
            try:
                create_private_folder(folder)
            except OSError as error:
                raise (DiskFull if error.errno in _FULL else HomeError)(
                    f"cannot create {folder}: {error.strerror}",
                    why="the node stores its key, weights and checkpoints there",
                    fix="choose another folder: --home PATH, or GOSSAMER_HOME",
                ) from error
            with contextlib.suppress(
                OSError
            ):  # Some drives have no permissions. Loading the key reports that.
                if folder != folder.parent and other_readers(folder):
                    restrict_folder(folder, with_content=folder in with_records)
        short = self.control_socket.parent
        if sys.platform != "win32" and short.parent == SHORT_FOLDER and short.stat().st_uid != os.getuid():
            raise GossamerError(
                f"{short} belongs to another user",
                why="the control socket goes in this folder, and the folder's owner could impersonate the node",
                fix="choose a home with a shorter path: --home PATH",
            )

    def lock_holder(self) -> str | None:
        try:
            descriptor = files.open_descriptor(self.lock_file, os.O_RDONLY)
        except OSError:
            return None
        try:
            return _read_pid(descriptor) if locks.is_locked(descriptor) else None
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Convert file system errors in the block to HomeError, including those inside exception groups."""
        try:
            yield
        except OSError as error:
            if not _is_disk_error(error):
                raise
            raise self._to_home_error(error) from error
        except BaseExceptionGroup as group:
            disk_errors, others = group.split(_is_disk_error)
            if disk_errors is None:
                raise
            explained = self._to_home_error(cast(OSError, next(leaves(disk_errors))))
            if others is None:
                raise explained from group
            raise BaseExceptionGroup(group.message, [explained, others]) from group

    def _to_home_error(self, error: OSError) -> HomeError | DiskFull:
        path = Path(os.fsdecode(error.filename)) if error.filename is not None else self.data_folder
        folders = (self.data_folder, self.state_folder, self.config_folder)
        home_folder = next((folder for folder in folders if path.is_relative_to(folder)), None)
        if home_folder is None and error.errno in _DENIED:
            fix = f"check its owner and permissions: {shell.permissions(path)}"
        else:
            fix = fix_for(error, home_folder or path)
        return (DiskFull if error.errno in _FULL else HomeError)(
            f"cannot use {path}: {error.strerror}",
            why="the node cannot continue without it; files that it wrote earlier are intact",
            fix=fix,
        )

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Lock this home for the duration of the block. Raises AlreadyRunning or HomeError."""
        self.create()
        with self.translate_errors():
            descriptor = files.open_descriptor(self.lock_file, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            try:
                locks.try_lock(descriptor)
            except BlockingIOError as error:
                raise AlreadyRunning(
                    f"a node is already running in {self.data_folder} (process {_read_pid(descriptor)})",
                    why="two nodes in one home would share a key and overwrite each other's weights",
                    fix=[
                        "see it: gossamer status",
                        "stop it: gossamer stop",
                        "or give this node its own home: --home PATH",
                    ],
                ) from error
            with self.translate_errors():
                os.ftruncate(descriptor, 0)
                os.write(descriptor, f"{os.getpid()}\n".encode())
            yield
        finally:
            os.close(descriptor)


def fix_for(error: OSError, path: Path) -> str:
    quoted = shell.quote(str(path))
    move = "or move the home to another disk and always pass: --home PATH"
    fixes = {
        errno.ENOSPC: f"free some space: {shell.free_space(path)}    {move}",
        errno.EDQUOT: f"free some of your quota: quota    {shell.free_space(path)}",
        errno.EROFS: f"remount it read-write: findmnt -T {quoted}    {move}",
    }
    return fixes[error.errno] if error.errno in fixes else permission_fix(path)


def runtime_fix_for(error: OSError) -> str:
    """Return the suggested fix for a file system error that the node survives."""
    if error.errno in _FULL or not error.filename:
        return "free disk space"
    return fix_for(error, Path(error.filename).parent)


def _is_disk_error(error: BaseException) -> bool:
    """Return whether ``error`` comes from a file system. Permission errors of sockets have no file name."""
    if not isinstance(error, OSError):
        return False
    return error.errno in (*_FULL, errno.EROFS) or (error.errno in _DENIED and error.filename is not None)


def _read_pid(lock: int) -> str:
    return os.read(lock, 32).decode(errors="replace").strip() or "unknown"
