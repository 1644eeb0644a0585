"""Where one node keeps its things, and the lock that keeps a second daemon out of them.

Owns every path under a home and nothing inside the files, and what is said when the disk refuses one. A home is one
folder when the user names one (``--home`` or ``GOSSAMER_HOME``: containers, testnets), and otherwise the folders that
the platform sets aside for configuration, data and state. Folders are private (0700).

Relies on: flock, which the kernel releases when a process dies, however it dies.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import platformdirs

from gossamer.common.errors import GossamerError
from gossamer.common.private_file import cure_for_refusal

SOCKET_PATH_BYTES_MAX = 100
"""Unix socket paths end at 104 (macOS) or 108 bytes (Linux), the closing zero included."""
SHORT_FOLDER = Path("/tmp")  # noqa: S108 - TMPDIR and XDG_RUNTIME_DIR differ between a login, cron and sudo


_FULL = (errno.ENOSPC, errno.EDQUOT)
_NOT_OURS = (errno.EACCES, errno.EPERM)


SPEC_FILE = "spec.cbor"
"""Of a run, in its folder."""


class AlreadyRunning(GossamerError):
    """Another daemon holds this home."""


class HomeError(GossamerError):
    """The home cannot be written to, or has files that this user may not open."""


class DiskFull(HomeError):
    """No room is left where the home is."""


@dataclass(frozen=True, slots=True)
class Home:
    """The folders of one node; every file in them has one property here."""

    config_folder: Path
    data_folder: Path
    state_folder: Path
    typed: Callable[[str], str] = field(default=str, compare=False, repr=False)
    """How commands in a text have to be typed to be about this home."""

    @classmethod
    def at(cls, folder: Path) -> Home:
        """A home that keeps everything under ``folder``."""
        # Unlike that of Path this leaves the tilde of an unknown user as it is.
        folder = Path(os.path.expanduser(folder)).resolve()
        return cls(folder, folder, folder)

    @classmethod
    def locate(cls, folder: Path | None, environ: Mapping[str, str]) -> Home:
        """The home in ``folder``, or in ``GOSSAMER_HOME``, or in the platform's folders for this user."""
        if folder is not None:
            return cls.at(folder)
        if named := environ.get("GOSSAMER_HOME"):
            return cls.at(Path(named))
        paths = platformdirs.PlatformDirs("gossamer", appauthor=False)
        return cls(paths.user_config_path, paths.user_data_path, paths.user_state_path)

    @property
    def config_file(self) -> Path:
        """What is this node's own business: see node.config."""
        return self.config_folder / "config.toml"

    @property
    def identity_file(self) -> Path:
        """The private key, mode 0600."""
        return self.data_folder / "identity.key"

    @property
    def runs_folder(self) -> Path:
        """One folder per run this home has taken part in."""
        return self.data_folder / "runs"

    @property
    def logs_folder(self) -> Path:
        """Where log files go when the user asks for files."""
        return self.state_folder / "logs"

    @property
    def lock_file(self) -> Path:
        """Held by the running daemon, and holding its process id."""
        return self.state_folder / "node.lock"

    @property
    def day_traffic_file(self) -> Path:
        """What was moved today, whatever the run: see node.day_budget."""
        return self.state_folder / "day_traffic.json"

    @property
    def control_socket(self) -> Path:
        """The daemon's unix socket; in a short place of its own when the home's path is too long for one.

        Beside the lock, so that whoever finds the one finds the other: folders for sockets go with a login.
        """
        path = self.state_folder / "control.sock"
        if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
            return path
        digest = hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
        return SHORT_FOLDER / f"gossamer-{os.getuid()}-{digest}" / "control.sock"

    def swarm_key_file(self, run: bytes) -> Path:
        """The key of a private swarm, mode 0600. Where there is none, the run's swarm is an open one."""
        return self.run_folder(run) / "swarm.key"

    def run_folder(self, run: bytes) -> Path:
        """The folder of one run: its spec, shards, promises and checkpoints."""
        return self.runs_folder / run.hex()[:16]

    def remember_run(self, run: bytes) -> None:
        """Make ``run`` the one that ``gossamer run`` goes on with when it is told nothing else."""
        self.create()
        partial = self.runs_folder / "current.partial"
        partial.write_text(run.hex() + "\n")
        partial.replace(self.runs_folder / "current")

    def remembered_run(self) -> bytes | None:
        """The run of the last ``remember_run``; None when there is none or the note is damaged."""
        try:
            with self.explaining():
                run = bytes.fromhex((self.runs_folder / "current").read_text())
        except (FileNotFoundError, ValueError):
            return None
        return run if len(run) == 32 else None

    def last_run(self) -> bytes:
        """The same for who needs one. Raises GossamerError."""
        run = self.remembered_run()
        if run is None:
            raise GossamerError(
                "no run to take part in",
                why="this home has not joined one yet",
                fix="join one: gossamer join 'INVITE'    or write one and start it: gossamer train new run.toml"
                " && gossamer run --run run.toml",
            )
        return run

    def create(self) -> None:
        """Make the folders that are missing, for this user alone."""
        folders = (
            self.config_folder,
            self.data_folder,
            self.state_folder,
            self.runs_folder,
            self.logs_folder,
            self.control_socket.parent,
        )
        for folder in folders:
            try:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise (DiskFull if error.errno in _FULL else HomeError)(
                    f"cannot create {folder}: {error.strerror}",
                    why="a node keeps its key, its shards and its checkpoints there",
                    fix="name another folder: --home PATH, or GOSSAMER_HOME",
                ) from error
        short = self.control_socket.parent
        if short.parent == SHORT_FOLDER and short.stat().st_uid != os.getuid():
            raise GossamerError(
                f"{short} belongs to another user",
                why="the node's control socket is to be there, and whoever owns the folder could answer in its place",
                fix="name a shorter home: --home PATH",
            )

    def holder(self) -> str | None:
        """The id of the process that holds this home; None when there is none."""
        try:
            descriptor = os.open(self.lock_file, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _process_in(descriptor)
        finally:
            os.close(descriptor)
        return None

    @contextlib.contextmanager
    def explaining(self) -> Iterator[None]:
        """Raise HomeError where the disk refuses something, in place of an OSError, also of one in a group."""
        try:
            yield
        except OSError as error:
            if not _is_of_disk(error):
                raise
            raise self._explained(error) from error
        except BaseExceptionGroup as group:
            of_disk, others = group.split(_is_of_disk)
            if of_disk is None:
                raise
            explained = self._explained(_first(of_disk))
            if others is None:
                raise explained from group
            raise BaseExceptionGroup(group.message, [explained, others]) from group

    def _explained(self, error: OSError) -> HomeError:
        path = Path(os.fsdecode(error.filename)) if error.filename is not None else self.data_folder
        folders = (self.data_folder, self.state_folder, self.config_folder)
        ours = next((folder for folder in folders if path.is_relative_to(folder)), None)
        if ours is None and error.errno in _NOT_OURS:
            fix = f"see who may open it: ls -ld {shlex.quote(str(path))}"
        else:
            fix = cure_for(error, ours or path)
        return (DiskFull if error.errno in _FULL else HomeError)(
            f"cannot use {path}: {error.strerror}",
            why="the node cannot go on without it; what it wrote before is still there",
            fix=fix,
        )

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Hold this home for one daemon, from start to end. Raises AlreadyRunning, or HomeError."""
        self.create()
        with self.explaining():
            descriptor = os.open(self.lock_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise AlreadyRunning(
                    f"a node is already running in {self.data_folder} (process {_process_in(descriptor)})",
                    why="two daemons on one home would speak with one key and overwrite each other's weights",
                    fix="see it: gossamer status    stop it: gossamer stop"
                    "    or give this one a home of its own: --home PATH",
                ) from error
            with self.explaining():
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
            yield
        finally:
            os.close(descriptor)


def cure_for(error: OSError, path: Path) -> str:
    """What to type when the disk has refused ``path`` with ``error``."""
    quoted = shlex.quote(str(path))
    move = "or move the home to another disk and name it from then on: --home PATH"
    cures = {
        errno.ENOSPC: f"free some space: df -h {quoted}    {move}",
        errno.EDQUOT: f"free some of your quota: quota    df -h {quoted}",
        errno.EROFS: f"mount it to be written to: findmnt -T {quoted}    {move}",
    }
    if error.errno in cures:
        return cures[error.errno]
    return cure_for_refusal(path)


def remedy_for(error: OSError) -> str:
    """The same for a node that goes on meanwhile."""
    if error.errno in _FULL or not error.filename:
        return "free disk space"
    return cure_for(error, Path(error.filename).parent)


def _is_of_disk(error: BaseException) -> bool:
    """Whether a file system has refused something; a socket's errors name no file."""
    if not isinstance(error, OSError):
        return False
    return error.errno in (*_FULL, errno.EROFS) or (error.errno in _NOT_OURS and error.filename is not None)


def _first(group: BaseExceptionGroup[BaseException]) -> OSError:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, OSError)
    return error


def _process_in(lock: int) -> str:
    return os.pread(lock, 32, 0).decode(errors="replace").strip() or "unknown"
