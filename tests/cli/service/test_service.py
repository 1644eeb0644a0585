"""``gossamer service`` writes valid units, and starts nothing unless asked to."""

import dataclasses
import json
import os
import plistlib
import pwd
import re
import shlex
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.service import commands as service_commands
from gossamer.cli.service.home import ServiceError, _check_data
from gossamer.cli.service.launch_agent import LaunchAgent
from gossamer.cli.service.unit import Unit
from gossamer.common.errors import GossamerError
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.node import STOP_TIMEOUT_S
from gossamer.node.runs.run_options import OPTIONS_FILE, Option, RunOptions
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id
from tests.cli.fake_node import FakeNode

Gossamer = Any

SYSTEMCTL = """#!/bin/sh
echo "$@" >> {log}
case "$*" in
    --version) echo "systemd {version} (made up)" ;;
    *show*) cat {state}; printf '%s\\n' SubState=running UnitFileState=enabled NRestarts=3 MainPID=42 StatusText=a=b ;;
    print*) rm {state} ;;  # For launchctl: the job is still there when it is first asked for.
    *enable*) {enable} ;;
esac
"""


class Systemd:
    """A fake systemd that records the ``systemctl`` calls."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self.units = folder / "units"
        self.user_units = folder / "config" / "systemd" / "user"
        (folder / "bin").mkdir(parents=True)
        (folder / "log").touch()
        (folder / "state").write_text("ActiveState=active\n")
        self.install()
        monkeypatch.setenv("PATH", f"{folder / 'bin'}:{os.environ['PATH']}")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(folder / "config"))
        monkeypatch.setattr(service_commands, "BOOTED", folder)
        monkeypatch.setattr(service_commands, "SYSTEM_UNITS", self.units)
        monkeypatch.setattr(service_commands, "STATE_FOLDERS", folder / "lib")

    def install(self, *, version: int = 252, enable: str = "true") -> None:
        """Install a fake ``systemctl`` with this version and this behaviour for ``enable``."""
        program = self._folder / "bin" / "systemctl"
        program.write_text(
            SYSTEMCTL.format(
                log=self._folder / "log", state=self._folder / "state", version=version, enable=enable
            )
        )
        program.chmod(0o755)

    def calls(self) -> list[str]:
        """Return the calls that change state, in order."""
        lines = (self._folder / "log").read_text().splitlines()
        return [line for line in lines if "--version" not in line and "show" not in line]

    def fails(self) -> None:
        """Make the unit's state "failed"."""
        (self._folder / "state").write_text("ActiveState=failed\n")


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Systemd:
    return Systemd(tmp_path / "machine", monkeypatch)


@pytest.fixture
def ready(home: Home, gossamer: Gossamer) -> Home:
    """A home that has a key and has joined a run."""
    assert gossamer("init").code == ExitCode.OK
    home.remember_run(bytes(32))
    return home


def directives(text: str) -> dict[str, list[str]]:
    """Parse a unit file into values by key, ignoring comments and sections."""
    values = defaultdict(list)
    for line in text.splitlines():
        if line and line[0] not in "#[":
            key, _, value = line.partition("=")
            values[key].append(value)
    return values


def command_of(text: str) -> list[str]:
    """Return the arguments of ExecStart, with systemd's quoting removed."""
    (line,) = directives(text)["ExecStart"]
    return [word.replace("$$", "$").replace("%%", "%") for word in shlex.split(line)]


def test_a_unit_is_written_and_nothing_is_started(gossamer: Gossamer, systemd: Systemd, ready: Home) -> None:
    result = gossamer("service", "install")
    assert result.code == ExitCode.OK, result.err
    file = systemd.user_units / "gossamer.service"
    unit = directives(file.read_text())
    assert command_of(file.read_text()) == [
        *(sys.executable, "-P", "-m", "gossamer", "run", "--home"),
        str(ready.data_folder),
    ]
    assert (unit["Type"], unit["Restart"], unit["WantedBy"]) == (
        ["notify"],
        ["on-failure"],
        ["default.target"],
    )
    assert int(unit["TimeoutStopSec"][0]) >= 3 * STOP_TIMEOUT_S
    assert unit["RestartForceExitStatus"] == [str(int(ExitCode.HANDED_OVER))]
    for line in (
        "systemctl --user daemon-reload",
        "systemctl --user enable --now gossamer.service",
        "loginctl enable-linger",
        "journalctl --user -fu gossamer",
    ):
        assert line in result.out
    assert systemd.calls() == []


def test_now_starts_the_unit_and_install_can_be_repeated(
    gossamer: Gossamer, systemd: Systemd, ready: Home
) -> None:
    for _ in range(2):
        result = json.loads(gossamer("service", "install", "--now", "--name", "two", "--json").out)
        assert (result["unit"], result["started"]) == ("gossamer-two.service", True)
    start = ["--user daemon-reload", "--user enable --now gossamer-two.service"]
    assert systemd.calls() == 2 * start


def test_systemctl_error_is_passed_on(gossamer: Gossamer, systemd: Systemd, ready: Home) -> None:
    systemd.install(enable="echo Failed to connect to bus >&2; exit 1")
    result = gossamer("service", "install", "--now")
    assert result.code == ExitCode.FAILED
    assert "Failed to connect to bus" in result.err


@pytest.mark.parametrize(("version", "steps"), [(252, []), (254, ["6"])])
def test_restart_backoff_depends_on_systemd_version(
    gossamer: Gossamer, systemd: Systemd, ready: Home, version: int, steps: list[str]
) -> None:
    systemd.install(version=version)
    gossamer("service", "install")
    unit = directives((systemd.user_units / "gossamer.service").read_text())
    assert (unit["RestartSec"], unit["RestartSteps"], unit["StartLimitIntervalSec"]) == (["5"], steps, ["0"])


@pytest.mark.parametrize("has_driver", [True, False])
def test_the_modules_of_cuda_are_loaded_outside_the_sandbox(
    gossamer: Gossamer,
    systemd: Systemd,
    ready: Home,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    has_driver: bool,
) -> None:
    monkeypatch.setattr(
        "gossamer.cli.service.commands.NVIDIA_MODPROBE", tmp_path if has_driver else tmp_path / "no"
    )
    gossamer("service", "install")
    (unit,) = tmp_path.rglob("gossamer.service")
    assert ("\nExecStartPre=-+/usr/bin/nvidia-modprobe --unified-memory" in unit.read_text()) == has_driver


def test_environment_settings_are_reported_as_ignored(
    gossamer: Gossamer, systemd: Systemd, ready: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSAMER_LAN", "false")
    assert "GOSSAMER_LAN" in gossamer("service", "install").out.partition("not in the unit")[2]
    assert "GOSSAMER_LAN" not in (systemd.user_units / "gossamer.service").read_text()


def test_the_unit_keeps_what_decides_the_device(gossamer, systemd, ready, monkeypatch) -> None:
    variables = {"CUDA_VISIBLE_DEVICES": "", "HSA_OVERRIDE_GFX_VERSION": "11.0.0", "GOSSAMER_DEVICE": "cpu"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert "GOSSAMER_DEVICE=cpu" in gossamer("service", "install").out
    text = (systemd.user_units / "gossamer.service").read_text()
    assert {f"{name}={value}" for name, value in variables.items()} <= set(directives(text)["Environment"])


def test_the_unit_keeps_a_proxy_unless_it_has_a_password(gossamer, systemd, ready, monkeypatch) -> None:
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:3128")
    monkeypatch.setenv("ALL_PROXY", "socks5://ada:made-up@127.0.0.1:1080")
    out = gossamer("service", "install").out
    text = (systemd.user_units / "gossamer.service").read_text()
    assert "https_proxy=http://127.0.0.1:3128" in directives(text)["Environment"]
    assert ("ALL_PROXY" in out, "made-up" in out + text) == (True, False)


def test_a_program_whose_path_systemd_refuses_is_started_by_a_shell(
    gossamer, systemd, ready, monkeypatch
) -> None:
    monkeypatch.setattr(service_commands, "lasting_command", lambda: ["/home/O'Neil/gossamer"])
    gossamer("service", "install")
    line = """ExecStart=/bin/sh -c "exec \\"$$0\\" \\"$$@\\"" "/home/O'Neil/gossamer" run"""
    assert line in (systemd.user_units / "gossamer.service").read_text()


def test_xdg_directories_are_passed_to_the_unit(
    gossamer: Gossamer, systemd: Systemd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("GOSSAMER_HOME", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "my data"))
    gossamer("init")
    Home.locate(None, os.environ).remember_run(bytes(32))
    assert gossamer("service", "install").code == ExitCode.OK
    text = (systemd.user_units / "gossamer.service").read_text()
    assert "--home" not in text
    assert f'Environment="XDG_DATA_HOME={tmp_path}/my data"' in text


def test_unprepared_home_is_rejected_with_a_fix(gossamer: Gossamer, systemd: Systemd, home: Home) -> None:
    result = gossamer("service", "install")
    assert (result.code, "gossamer init" in result.err) == (ExitCode.CONFIG, True)
    gossamer("init")
    result = gossamer("service", "install")
    assert (result.code, "gossamer join" in result.err) == (ExitCode.FAILED, True)
    assert not systemd.user_units.exists()


def test_data_path_must_be_remembered_or_in_the_settings(
    gossamer: Gossamer, systemd: Systemd, ready: Home
) -> None:
    spec = parse_run_spec('name = "own"\n[data]\nsource = "text"')
    ready.run_folder(run_id(spec)).mkdir(parents=True)
    (ready.run_folder(run_id(spec)) / SPEC_FILE).write_bytes(canonical_bytes(spec))
    ready.remember_run(run_id(spec))
    result = gossamer("service", "install")
    assert (result.code, "data_path = " in result.err) == (ExitCode.FAILED, True)
    assert not systemd.user_units.exists()

    assert gossamer("service", "install", "--bootstrap-only").code == ExitCode.OK
    unit = (systemd.user_units / "gossamer.service").read_text()
    assert command_of(unit)[-1] == "--bootstrap-only"

    options = ready.run_folder(run_id(spec)) / OPTIONS_FILE
    options.write_bytes(RunOptions(settings={"data_path": Option("/srv/texts", None)}).to_bytes())
    assert "--data /srv/texts" in gossamer("service", "install").out
    options.write_bytes(RunOptions(settings={"train": Option(False, None)}).to_bytes())
    assert "--no-train" in gossamer("service", "install").out
    options.unlink()

    with ready.config_file.open("a") as config:
        config.write(f'data_path = "{systemd.units}"\n')
    assert gossamer("service", "install").code == ExitCode.OK


def test_system_service_cannot_read_data_in_home_directories(ready: Home) -> None:
    spec = parse_run_spec('name = "own"\n[data]\nsource = "text"')
    ready.run_folder(run_id(spec)).mkdir(parents=True)
    (ready.run_folder(run_id(spec)) / SPEC_FILE).write_bytes(canonical_bytes(spec))
    ready.remember_run(run_id(spec))
    ready.config_file.write_text('data_path = "/home/ada/texts"\n')
    _check_data(ready, SimpleNamespace(state_folder=""))  # type: ignore[arg-type]
    with pytest.raises(ServiceError, match="cannot read /home/ada/texts") as refused:
        _check_data(ready, SimpleNamespace(state_folder="gossamer"))  # type: ignore[arg-type]
    assert "/srv" in refused.value.fix


def test_running_node_must_be_stopped_first(
    gossamer: Gossamer, systemd: Systemd, ready: Home, node: FakeNode
) -> None:
    assert "gossamer stop --home" in gossamer("service", "install").out
    result = gossamer("service", "install", "--now")
    assert (result.code, "gossamer stop" in result.err) == (ExitCode.FAILED, True)
    assert systemd.calls() == []


def test_commands_fail_without_systemd(
    gossamer: Gossamer, ready: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_commands, "BOOTED", Path("/nowhere"))
    for verb in ("install", "status", "uninstall"):
        result = gossamer("service", verb)
        assert (result.code, "systemd is not running" in result.err) == (ExitCode.FAILED, True)
        assert "gossamer run" in result.err


def test_status_and_uninstall(gossamer: Gossamer, systemd: Systemd, ready: Home) -> None:
    absent = gossamer("service", "status")
    assert (absent.code, "gossamer service install" in absent.out) == (ExitCode.NO_DAEMON, True)
    gossamer("service", "install")
    shown = json.loads(gossamer("service", "status", "--json").out)
    assert (shown["active"], shown["restarts"], shown["pid"], shown["says"]) == (True, 3, 42, "a=b")
    systemd.fails()
    dead = gossamer("service", "status")
    assert (dead.code, "systemctl --user start gossamer.service" in dead.out) == (ExitCode.NO_DAEMON, True)
    assert gossamer("service", "uninstall").code == ExitCode.OK
    assert systemd.calls() == ["--user disable --now gossamer.service", "--user daemon-reload"]
    assert list(systemd.user_units.iterdir()) == []
    assert ready.identity_file.exists()
    assert gossamer("service", "uninstall").code == ExitCode.FAILED


def test_foreign_unit_is_not_modified(gossamer: Gossamer, systemd: Systemd, ready: Home) -> None:
    systemd.user_units.mkdir(parents=True)
    file = systemd.user_units / "gossamer.service"
    file.write_text("[Service]\nExecStart=/bin/true\n")
    for verb in ("install", "uninstall"):
        assert "was not written by gossamer" in gossamer("service", verb).err
    assert "ExecStart=/bin/true" in file.read_text()
    assert systemd.calls() == []


def test_path_with_control_characters_is_rejected() -> None:
    unit = Unit(name="gossamer", command=["gossamer", "run"], home=Path("/srv"), systemd_version=255)
    assert "ExecStart=gossamer run" in unit.text()
    with pytest.raises(GossamerError, match="cannot be written into a unit file"):
        dataclasses.replace(unit, command=["gossamer", "run", "--home", "/srv/a\nb"]).text()


def test_invalid_unit_name_is_rejected(gossamer: Gossamer, systemd: Systemd, ready: Home) -> None:
    assert gossamer("service", "install", "--name", "../ssh").code == ExitCode.USAGE


class TestSystemUnits:
    """System units, which only root can install."""

    @pytest.fixture(autouse=True)
    def root(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(os, "geteuid", lambda: 0)

    def test_needs_root(self, gossamer: Gossamer, systemd: Systemd, ready: Home, monkeypatch: Any) -> None:
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
        assert "sudo" in gossamer("service", "install", "--system").err

    def test_default_is_a_sandboxed_dynamic_user(
        self, gossamer: Gossamer, systemd: Systemd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delenv("GOSSAMER_HOME", raising=False)
        monkeypatch.setattr(service_commands, "HIDDEN_FROM_SERVICES", ("/nowhere/",))
        state = tmp_path / "machine" / "lib" / "gossamer"
        assert "gossamer init" in gossamer("service", "install", "--system").err
        gossamer("init", "--home", str(state))
        Home.at(state).remember_run(bytes(32))
        result = gossamer("service", "install", "--system")
        assert result.code == ExitCode.OK, result.err
        assert "systemctl enable --now gossamer.service" in result.out
        assert "linger" not in result.out
        unit = directives((systemd.units / "gossamer.service").read_text())
        assert (unit["DynamicUser"], unit["StateDirectory"]) == (["yes"], ["gossamer"])
        assert (unit["ProtectSystem"], unit["ProtectHome"]) == (["strict"], ["yes"])
        assert unit["WantedBy"] == ["multi-user.target"]
        assert command_of((systemd.units / "gossamer.service").read_text())[-1] == str(state)

    def test_program_in_a_home_directory_is_rejected(
        self, gossamer: Gossamer, systemd: Systemd, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delenv("GOSSAMER_HOME", raising=False)
        monkeypatch.setattr(
            service_commands, "HIDDEN_FROM_SERVICES", (os.path.dirname(sys.executable) + "/",)
        )
        result = gossamer("service", "install", "--system")
        assert (result.code, "/opt/gossamer" in result.err) == (ExitCode.FAILED, True)

    def test_explicit_home_runs_as_its_non_root_owner(
        self, gossamer: Gossamer, systemd: Systemd, ready: Home, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        nobody = pwd.getpwnam("nobody")
        give(monkeypatch, ready.data_folder, 0)
        assert "belongs to root" in gossamer("service", "install", "--system").err
        give(monkeypatch, ready.data_folder, nobody.pw_uid)
        assert gossamer("service", "install", "--system").code == ExitCode.OK
        unit = directives((systemd.units / "gossamer.service").read_text())
        assert (unit["User"], unit["DynamicUser"]) == (["nobody"], [])
        hub = dict(each.split("=", 1) for each in unit["Environment"])["HF_HOME"]
        assert unit["ReadWritePaths"] == [str(ready.data_folder), f"-{hub}/gossamer"]

    def test_missing_home_is_rejected(self, gossamer: Gossamer, systemd: Systemd, tmp_path: Path) -> None:
        result = gossamer("service", "install", "--system", "--home", str(tmp_path / "nowhere"))
        assert (result.code, "cannot access" in result.err) == (ExitCode.FAILED, True)
        assert f"install -d -m 700 -o USER {tmp_path / 'nowhere'}" in result.err

    def test_suggested_commands_name_the_home_and_its_owner(
        self, gossamer: Gossamer, systemd: Systemd, home: Home, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Run as root or without --home, they would create a key elsewhere, or files the service cannot open."""
        nobody = pwd.getpwnam("nobody")
        home.create()
        give(monkeypatch, home.data_folder, nobody.pw_uid)
        install = ("service", "install", "--system", "--home", str(home.data_folder))
        assert re.search(
            rf"fix +sudo -u nobody \S*gossamer init --home {home.data_folder}\n", gossamer(*install).err
        )
        gossamer("init")
        error = gossamer(*install).err
        assert re.search(rf"fix +sudo -u nobody \S*gossamer join --home {home.data_folder} 'INVITE' ", error)

    def test_files_of_another_owner_are_detected(
        self, gossamer: Gossamer, systemd: Systemd, ready: Home, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        nobody = pwd.getpwnam("nobody")
        give(monkeypatch, ready.data_folder, nobody.pw_uid, but=ready.identity_file)
        result = gossamer("service", "install", "--system")
        assert result.code == ExitCode.FAILED
        assert f"{ready.identity_file} belongs to" in result.err
        assert f"chown -R nobody {ready.data_folder}" in result.err


def give(monkeypatch, folder: Path, owner: int, *, but: Path | None = None) -> None:
    """Make ``Path`` report ``owner`` for everything in ``folder`` except the file ``but``."""

    def stat(self: Path, **options: bool) -> os.stat_result:
        result = os.stat(self, **options)
        theirs = self.is_relative_to(folder) and self != but
        return os.stat_result((*result[:4], owner, *result[5:10])) if theirs else result

    monkeypatch.setattr(Path, "stat", stat)
    monkeypatch.setattr(Path, "lstat", lambda self: stat(self, follow_symlinks=False))


needs_checker = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed"
)
ODD = Path('/srv/a "quoted" 50% $HOME \\ home')


@pytest.mark.parametrize("system", [False, True])
def test_special_characters_in_paths_are_quoted(system: bool) -> None:
    unit = Unit(
        name="gossamer",
        command=["/usr/bin/env", "--home", str(ODD)],
        home=ODD,
        system=system,
        user="nobody",
        systemd_version=252,
    )
    assert command_of(unit.text()) == ["/usr/bin/env", "--home", str(ODD)]


@needs_checker
@pytest.mark.parametrize("kind", ["user", "dynamic", "owner"])
@pytest.mark.system
def test_systemd_analyze_accepts_the_unit(tmp_path: Path, kind: str) -> None:
    unit = Unit(
        name="gossamer",
        command=[sys.executable, "-P", "-m", "gossamer", "run", "--home", "/srv/a home"],
        home=Path("/srv/a home"),
        system=kind != "user",
        user="daemon" if kind == "owner" else None,
        state_folder=kind == "dynamic",
        environment={"XDG_DATA_HOME": "/srv/data"},
        systemd_version=252,
    )
    file = tmp_path / unit.file_name
    file.write_text(unit.text())
    checked = subprocess.run(
        ["systemd-analyze", *(["--user"] if kind == "user" else []), "verify", "--man=no", file],
        capture_output=True,
        text=True,
        timeout=60,
        env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)},
        check=False,
    )
    about_ours = [line for line in checked.stderr.splitlines() if "gossamer" in line]
    assert about_ours == []


@needs_checker
@pytest.mark.system
def test_systemd_analyze_detects_a_misspelt_key(tmp_path: Path) -> None:
    file = tmp_path / "gossamer.service"
    file.write_text("[Service]\nExecStart=/bin/true\nNoNewPrivilege=yes\n")
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", file], capture_output=True, text=True, check=False
    )
    assert re.search("gossamer.service:3: Unknown key.*'NoNewPrivilege'", checked.stderr)


def test_the_hub_cache_is_passed_on_but_not_the_token(gossamer, systemd, ready, monkeypatch):
    monkeypatch.setenv("HF_HOME", "/data/hub")
    monkeypatch.setenv("HF_TOKEN", "made-up")
    assert "hf auth login" in gossamer("service", "install").out
    text = (systemd.user_units / "gossamer.service").read_text()
    assert "HF_HOME=/data/hub" in directives(text)["Environment"]
    assert "made-up" not in text


def test_a_mac_gets_a_launch_agent(gossamer, systemd, ready, tmp_path, monkeypatch):
    programs = tmp_path / "machine" / "bin"
    (programs / "systemctl").rename(programs / "launchctl")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("gossamer.cli.service.sign_in.launcher_of", LaunchAgent)
    monkeypatch.setattr("gossamer.cli.service.launch_agent.POLL_S", 0.01)
    file = tmp_path / "Library" / "LaunchAgents" / "local.gossamer.plist"
    assert gossamer("service", "install", "--now").code == ExitCode.OK
    assert plistlib.loads(file.read_bytes())["ProgramArguments"][-3:] == [
        "run",
        "--home",
        str(ready.data_folder),
    ]
    assert [call.split()[0] for call in systemd.calls()] == ["bootout", "print", "print", "bootstrap"]
    assert systemd.calls()[-1] == f"bootstrap gui/{os.getuid()} {file}"
    assert "inactive" in gossamer("service", "status").out
    assert gossamer("service", "uninstall").code == ExitCode.OK
    assert systemd.calls()[-2] == f"bootout gui/{os.getuid()}/local.gossamer"
    assert not file.exists()
    file.write_bytes(plistlib.dumps({"Label": "local.gossamer"}))
    assert "not written by gossamer" in gossamer("service", "install").err
