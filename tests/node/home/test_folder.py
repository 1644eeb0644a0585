"""Homes: file locations, permissions, the lock and disk errors."""

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.common.errors import DiskFull, GossamerError
from gossamer.common.system import access
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import SOCKET_PATH_BYTES_MAX, AlreadyRunning, Home, HomeError, fix_for


def test_one_folder_holds_everything_when_named(tmp_path: Path) -> None:
    home = Home.locate(tmp_path / "flag", {"GOSSAMER_HOME": str(tmp_path / "environment")})
    assert home.identity_file == tmp_path / "flag" / "identity.key"
    assert home.config_file.parent == home.lock_file.parent == tmp_path / "flag"
    assert Home.locate(None, {"GOSSAMER_HOME": str(tmp_path)}).config_file == tmp_path / "config.toml"


def test_platform_folders_are_the_default(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("CONFIG", "DATA", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name))
    home = Home.locate(None, {})
    assert home.config_file == tmp_path / "CONFIG" / "gossamer" / "config.toml"
    assert home.identity_file == tmp_path / "DATA" / "gossamer" / "identity.key"
    assert home.lock_file == tmp_path / "STATE" / "gossamer" / "node.lock"


def test_control_socket_is_the_same_in_a_login_and_in_cron(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """XDG_RUNTIME_DIR is unset in cron and after a logout. On macOS, TMPDIR differs as well."""
    monkeypatch.setenv("XDG_STATE_HOME", "/srv/state")
    long = tmp_path / ("d" * 90)
    sockets = []
    for folder in ("login", "cron"):
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / folder))
        monkeypatch.setenv("TMPDIR", str(tmp_path / folder))
        monkeypatch.setattr("tempfile.tempdir", None)
        sockets.append((Home.locate(None, os.environ).control_socket, Home.at(long).control_socket))
    assert sockets[0] == sockets[1]
    assert sockets[0][0] == Path("/srv/state/gossamer/control.sock")


def test_folders_are_private(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    home.create()
    for folder in (home.data_folder, home.runs_folder, home.logs_folder):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700


@pytest.mark.parametrize(("before", "after"), [(0o755, 0o700), (0o1777, 0o1777)], ids=["own", "like tmp"])
def test_existing_folders_become_private_and_linked_files_keep_their_modes(
    tmp_path: Path, before: int, after: int
) -> None:
    home = Home.at(tmp_path / "home")
    for folder in (home.runs_folder, home.data_folder / "tokens"):
        folder.mkdir(parents=True)
        folder.chmod(0o755)
    home.data_folder.chmod(before)
    (own := tmp_path / "own.txt").touch()
    own.chmod(0o644)
    os.link(own, home.runs_folder / "linked.txt")
    with home.lock():
        modes = {each.name: stat.S_IMODE(each.stat().st_mode) for each in home.data_folder.iterdir()}
    assert modes == {"runs": 0o700, "logs": 0o700, "tokens": 0o700, "data-notes": 0o700, "node.lock": 0o600}
    assert stat.S_IMODE(home.data_folder.stat().st_mode) == after
    assert stat.S_IMODE(own.stat().st_mode) == 0o644


def test_a_long_path_gets_a_short_socket_of_its_own(tmp_path: Path) -> None:
    deep = Home.at(tmp_path / ("d" * 90)), Home.at(tmp_path / ("e" * 90))
    sockets = [home.control_socket for home in deep]
    assert all(len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX for path in sockets)
    assert sockets[0] != sockets[1]


def test_short_socket_folder_of_another_user_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home.at(tmp_path / ("d" * 90))
    home.create()
    socket = home.control_socket
    uid = os.getuid()
    monkeypatch.setattr(Home, "control_socket", socket)
    monkeypatch.setattr(os, "getuid", lambda: uid + 1)
    with pytest.raises(GossamerError, match="belongs to another user"):
        home.create()
    socket.parent.rmdir()


def test_home_that_cannot_be_created_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(GossamerError, match="cannot create") as caught:
        Home.at(tmp_path / "file" / "home").create()
    assert "--home" in caught.value.fix


def test_a_second_daemon_is_refused_until_the_first_dies(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    program = (
        "import sys; from pathlib import Path; from gossamer.node.home.folder import Home\n"
        f"with Home.at(Path({str(tmp_path)!r})).lock():\n    print('held', flush=True); sys.stdin.read()"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        with pytest.raises(AlreadyRunning, match=f"process {holder.pid}"), home.lock():
            pass
        assert home.lock_holder() == str(holder.pid)
        holder.kill()
        holder.wait()
        assert home.lock_holder() is None
        with home.lock():
            assert home.lock_file.read_text() == f"{os.getpid()}\n"


@pytest.mark.parametrize(
    ("number", "error_type", "fix"),
    [
        (errno.ENOSPC, DiskFull, "df -h"),
        (errno.EROFS, HomeError, "findmnt"),
        (errno.EACCES, HomeError, "chown"),
    ],
)
def test_lock_write_error_suggests_a_fix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, error_type: type[HomeError], fix: str
) -> None:
    home = Home.at(tmp_path / "a home")
    home.create()

    def refuse(*_: object) -> None:
        raise OSError(number, os.strerror(number), str(home.lock_file))

    monkeypatch.setattr(os, "ftruncate", refuse)
    with pytest.raises(error_type, match=r"cannot use .*node\.lock") as caught, home.lock():
        pass
    assert fix in caught.value.fix
    assert f"'{home.data_folder}'" in caught.value.fix


def test_disk_errors_are_converted_but_socket_errors_are_not(
    tmp_path: Path,
) -> None:
    home = Home.at(tmp_path)
    full, refused = OSError(errno.ENOSPC, "No space left on device"), PermissionError(errno.EACCES, "refused")
    with pytest.raises(DiskFull, match=str(tmp_path)), home.translate_errors():
        raise ExceptionGroup("tasks", [ExceptionGroup("tasks", [full])])
    with pytest.raises(PermissionError), home.translate_errors():
        raise refused
    with pytest.raises(ExceptionGroup) as caught, home.translate_errors():
        raise ExceptionGroup("tasks", [full, refused])
    assert caught.group_contains(DiskFull)
    assert caught.group_contains(PermissionError)


def test_chown_is_suggested_only_inside_the_home(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    for path, fix in [
        (home.runs_folder / "current", f"chown -R {os.getuid()} {home.data_folder}"),
        ("/data", "ls -ld"),
    ]:
        with pytest.raises(HomeError) as caught, home.translate_errors():
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        assert fix in caught.value.fix


def test_chown_is_not_suggested_for_another_users_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may belong to a service, which chown would break."""
    refused = PermissionError(errno.EACCES, "Permission denied")
    monkeypatch.setattr("gossamer.common.system.access._owner_of", lambda path: 1234)
    assert "user 1234" in fix_for(refused, tmp_path)
    assert "chown" not in fix_for(refused, tmp_path)
    monkeypatch.setattr("gossamer.common.system.access._owner_of", lambda path: 0)
    assert f"sudo chown -R {os.getuid()} {tmp_path}" in fix_for(refused, tmp_path)


def test_root_is_suggested_for_an_inaccessible_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A system service's home is in /var/lib/private, which only root can enter."""
    refused = PermissionError(errno.EACCES, "Permission denied")

    def stat(path: Path, **_: object) -> os.stat_result:
        if path == tmp_path / "private" / "home":
            raise refused
        return os.stat(tmp_path)

    monkeypatch.setattr(Path, "stat", stat)
    assert "as root" in fix_for(refused, tmp_path / "private" / "home")


def test_the_last_run_is_remembered(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    assert home.remembered_run() is None
    home.remember_run(bytes(range(32)))
    assert home.remembered_run() == bytes(range(32))
    (home.runs_folder / "current").write_text("torn")
    assert home.remembered_run() is None


def test_a_drive_without_permissions_is_named_as_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_home(moved := Home.at(tmp_path / "moved"))
    monkeypatch.setattr(access, "other_readers", lambda _: "mode 0777")
    for home in (new := Home.at(tmp_path / "new"), moved):
        with pytest.raises(GossamerError, match="cannot hold a home") as refused:
            prepare_home(home)
        assert ("--home PATH" in refused.value.fix, "chmod" in refused.value.fix) == (True, False)
    assert not [file for file in new.data_folder.rglob("*") if file.is_file()]
