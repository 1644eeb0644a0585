"""``gossamer service``: install, inspect and remove a systemd unit for a node.

These commands start a unit only on request and never modify a home. ``cli.service.unit`` generates the unit file.
On Windows and macOS, ``cli.service.sign_in`` does their work.
"""

import getpass
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

import gossamer
from gossamer.cli.commands.node_options import BootstrapOnly
from gossamer.cli.common import CommandContext, command
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.service import sign_in
from gossamer.cli.service.home import (
    ServiceError,
    check_startable,
    command_line,
    device_environment,
    hub_environment,
    program_path,
    proxy_environment,
    remembered_settings,
    secrets_advice,
    sudo,
    user_name,
)
from gossamer.cli.service.running import lasting_command
from gossamer.cli.service.unit import BOOTSTRAP_ONLY, MARK, NVIDIA_MODPROBE, Unit
from gossamer.common.system import shell
from gossamer.common.system.access import is_root
from gossamer.node.home.folder import Home

BOOTED = Path("/run/systemd/system")
"""Exists if and only if the machine was booted with systemd (see sd_booted(3))."""
SYSTEM_UNITS = Path("/etc/systemd/system")
STATE_FOLDERS = Path("/var/lib")
HIDDEN_FROM_SERVICES = ("/home/", "/root/", "/run/user/")
"""Paths that a unit with a dynamic user cannot see."""
SYSTEMCTL_S_MAX = 120.0
PROPERTIES = ("ActiveState", "SubState", "UnitFileState", "NRestarts", "MainPID", "StatusText")

service_app = typer.Typer(help="Run this node as a service that survives reboots.", no_args_is_help=True)

System = Annotated[
    bool,
    typer.Option(
        "--system", help="Use a system unit instead of a user unit. Installing or removing one needs root."
    ),
]
Name = Annotated[
    str | None,
    typer.Option(
        "--name", metavar="N", help="Call the unit gossamer-N, to run several nodes on one machine."
    ),
]


@dataclass(frozen=True, slots=True)
class _Service:
    name: str
    system: bool

    @property
    def folder(self) -> Path:
        if self.system:
            return SYSTEM_UNITS
        base = os.environ.get("XDG_CONFIG_HOME")
        return (Path(base) if base else Path.home() / ".config") / "systemd" / "user"

    @property
    def file(self) -> Path:
        return self.folder / f"{self.name}.service"

    @property
    def manager(self) -> list[str]:
        return ["systemctl"] if self.system else ["systemctl", "--user"]

    def command_line(self, *words: str) -> str:
        """Return the ``systemctl`` command line that a user would type."""
        return shell.join([*(sudo() if self.system else []), *self.manager, *words])

    def run(self, *words: str) -> str:
        """Run ``systemctl`` and return its output. Raises ServiceError."""
        done = subprocess.run(  # noqa: S603 - the machine's own systemctl, our own arguments
            [*self.manager, *words], capture_output=True, text=True, timeout=SYSTEMCTL_S_MAX, check=False
        )
        if done.returncode:
            output = " ".join((done.stderr or done.stdout).split())
            raise ServiceError(
                f"{shell.join([*self.manager, *words])} failed: {output or f'exit code {done.returncode}'}",
                why="the service did not reach the requested state",
                fix=self.command_line("status", self.file.name),
            )
        return done.stdout


@command(service_app, "install")
def install(
    common: CommandContext,
    system: System = False,
    name: Name = None,
    now: Annotated[bool, typer.Option("--now", help="Also enable and start the service.")] = False,
    bootstrap_only: BootstrapOnly = False,
) -> None:
    """Install a systemd unit for this home's node, and print the commands that start it.

    On Windows and macOS, make the node start whenever you sign in.
    """
    service = _service(name, system)
    if launcher := sign_in.launcher_of(service.name):
        return sign_in.install(common, launcher, now=now, bootstrap_only=bootstrap_only)
    unit = Unit(
        name=service.name,
        command=[],
        home=common.home.data_folder,
        systemd_version=_systemd_version(),
        has_nvidia_driver=NVIDIA_MODPROBE.exists(),
    )
    unit = _as_system_unit(common, unit) if system else _as_user_unit(common, unit)
    unit = replace(unit, environment={**unit.environment, **device_environment(), **proxy_environment()})
    if bootstrap_only:
        unit = replace(unit, command=[*unit.command, BOOTSTRAP_ONLY])
    home = Home.at(unit.home) if "--home" in unit.command else Home.locate(None, os.environ)
    check_startable(home, unit)
    running = _is_running(home)
    if running and now:
        raise ServiceError(
            f"a node is already running in {home.data_folder}",
            why="two nodes in one home would share an identity key",
            fix=f"stop it first: {command_line('stop', home, unit)}",
        )
    _write(service, unit.text())
    start = [["daemon-reload"], ["enable", "--now", unit.file_name]]
    linger = None if system else f"loginctl enable-linger {shell.quote(getpass.getuser())}"
    if now:
        for words in start:
            service.run(*words)
    next_commands = [] if now else [service.command_line(*words) for words in start]
    if running:
        next_commands.insert(0, command_line("stop", home, unit))
    lines = [f"wrote     {service.file}", f"home      {home.data_folder}"]
    lines += [f"started   {unit.file_name}"] if now else []
    lines += [f"{'next' if number == 0 else '':<9} {text}" for number, text in enumerate(next_commands)]
    if linger:
        lines.append(f"also      {linger}    otherwise the service stops when you log out")
    journal = shell.join(["journalctl", *([] if system else ["--user"]), "-fu", unit.name])
    lines.append(f"then      gossamer service status{_flags(system, name)}    {journal}")
    lines += [*secrets_advice(), *remembered_settings(home)]
    result = {
        "file": str(service.file),
        "unit": unit.file_name,
        "home": str(home.data_folder),
        "started": now,
        "next": [*next_commands, *([linger] if linger else [])],
    }
    common.print(result, escape("\n".join(lines)))


@command(service_app, "status")
def status(common: CommandContext, system: System = False, name: Name = None) -> None:
    """Show whether the service is installed and active, and the node's status line.

    Exits with code 4 if the service is not active.
    """
    service = _service(name, system)
    install_command = common.target.adapt(f"gossamer service install{_flags(system, name)}")
    if launcher := sign_in.launcher_of(service.name):
        raise typer.Exit(
            ExitCode.OK if sign_in.status(common, launcher, install_command) else ExitCode.NO_DAEMON
        )
    _systemd_version()
    properties = dict.fromkeys(PROPERTIES, "")
    if service.file.exists():
        output = service.run("show", service.file.name, f"--property={','.join(PROPERTIES)}")
        properties |= dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    active = properties["ActiveState"] == "active"
    result = {
        "unit": service.file.name,
        "file": str(service.file),
        "installed": service.file.exists(),
        "active": active,
        "state": properties["ActiveState"],
        "enabled": properties["UnitFileState"] == "enabled",
        "restarts": int(properties["NRestarts"] or 0),
        "pid": int(properties["MainPID"] or 0) or None,
        "says": properties["StatusText"] if active else "",
    }
    if not service.file.exists():
        lines = [f"service   {service.file.name} is not installed", f"next      {install_command}"]
    else:
        enabled = "enabled" if result["enabled"] else "not enabled"
        lines = [
            f"service   {service.file.name}  {properties['ActiveState']} ({properties['SubState']})  {enabled}"
            f"  restarted {result['restarts']} times",
        ]
        if active:
            lines.append(f"status    {properties['StatusText'] or '-'}")
        else:
            lines.append(f"next      {service.command_line('start', service.file.name)}")
    common.print(result, escape("\n".join(lines)))
    if not active:
        raise typer.Exit(ExitCode.NO_DAEMON)


@command(service_app, "uninstall")
def uninstall(common: CommandContext, system: System = False, name: Name = None) -> None:
    """Stop the service and remove its unit.

    The home, with its key and checkpoints, is kept.
    """
    service = _service(name, system)
    if launcher := sign_in.launcher_of(service.name):
        return sign_in.uninstall(common, launcher)
    _systemd_version()
    if not service.file.exists():
        raise ServiceError(
            f"{service.file} does not exist",
            why="there is nothing to remove",
            fix=[
                "select a unit: --name N, --system",
                f"list the units: {service.command_line('list-unit-files', 'gossamer*')}",
            ],
        )
    _check_generated_by_us(service)
    service.run("disable", "--now", service.file.name)
    service.file.unlink()
    service.run("daemon-reload")
    common.print({"removed": str(service.file)}, escape(f"stopped and removed  {service.file}"))


def is_available() -> bool:
    """Return whether this user can have a service here."""
    if sys.platform in ("win32", "darwin"):
        return True
    try:
        _systemd_version()
        _service(None, system=False).run("show-environment")
    except ServiceError:
        return False
    return True


def _service(name: str | None, system: bool) -> _Service:
    if system and sys.platform in ("win32", "darwin"):
        raise typer.BadParameter("--system needs systemd; here, the node starts when you sign in")
    if name is None:
        return _Service("gossamer", system)
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,31}", name):
        raise typer.BadParameter(
            f"{name!r} is not a valid unit name; use lowercase letters, digits and hyphens"
        )
    return _Service(f"gossamer-{name}", system)


def _systemd_version() -> int:
    """Return the version of systemd, or 0 if unknown. Raises ServiceError if systemd is not running."""
    systemctl = shutil.which("systemctl")
    if systemctl is None or not BOOTED.is_dir():
        raise ServiceError(
            "systemd is not running on this machine",
            why="services are systemd units, and containers have no systemd",
            fix="configure this machine's process manager to start: gossamer run",
        )
    output = subprocess.run(  # noqa: S603 - the machine's own systemctl
        [systemctl, "--version"], capture_output=True, text=True, timeout=SYSTEMCTL_S_MAX, check=False
    )
    version = re.match(r"systemd (\d+)", output.stdout)
    return int(version[1]) if version else 0


def _command(home: Path | None) -> list[str]:
    return [*lasting_command(), "run", *([] if home is None else ["--home", str(home)])]


def _is_home_named(common: CommandContext) -> bool:
    return common.home_path is not None or bool(os.environ.get("GOSSAMER_HOME"))


def _as_user_unit(common: CommandContext, unit: Unit) -> Unit:
    if _is_home_named(common):
        return replace(unit, command=_command(unit.home), environment=hub_environment())
    folders = ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME")
    environment = {key: os.environ[key] for key in folders if os.environ.get(key)}
    return replace(unit, command=_command(None), environment=environment | hub_environment())


def _as_system_unit(common: CommandContext, unit: Unit) -> Unit:
    if not is_root():
        raise ServiceError(
            "only root can install a system unit",
            why=f"it is a file in {SYSTEM_UNITS}",
            fix=[
                f"{shell.join(['sudo', program_path(), *sys.argv[1:]])}",
                "or install a user unit: gossamer service install",
            ],
        )
    if not _is_home_named(common):
        _check_visible_to_services()
        home = STATE_FOLDERS / unit.name
        return replace(
            unit,
            command=_command(home),
            home=home,
            system=True,
            state_folder=True,
            environment={"HF_HOME": str(home / "huggingface")},
        )
    home = unit.home
    try:
        owner = home.stat().st_uid
    except OSError as error:
        raise ServiceError(
            f"cannot access {home}: {error.strerror}",
            why="a service runs as the owner of its home",
            fix=f"create it for the user who will run the node: "
            f"{shell.join([*sudo(), 'install', '-d', '-m', '700', '-o'])} USER {shell.quote(str(home))}",
        ) from error
    if owner == 0:
        raise ServiceError(
            f"{home} belongs to root",
            why="a service runs as the owner of its home, and a node that talks to strangers must not run as root",
            fix=[
                f"{shell.join([*sudo(), 'chown', '-R'])} USER {shell.quote(str(home))}",
                "or leave out --home, and systemd creates a user for it",
            ],
        )
    user = user_name(owner)
    cache = Path(os.environ.get("HF_HOME") or os.path.expanduser(f"~{user}/.cache/huggingface"))
    cache = cache.absolute() if cache.is_dir() else home / "huggingface"
    environment = hub_environment() | {"HF_HOME": str(cache)}
    return replace(
        unit,
        command=_command(home),
        system=True,
        user=user,
        environment=environment,
        hub_data=cache / "gossamer",
    )


def _check_visible_to_services() -> None:
    """Raise ServiceError if the program is installed in a home directory, which a dynamic user cannot read."""
    for path in (sys.executable, os.path.realpath(sys.executable), os.path.realpath(gossamer.__path__[0])):
        if path.startswith(HIDDEN_FROM_SERVICES):
            raise ServiceError(
                f"a system service cannot run {path}",
                why="it runs as a dynamic user, which cannot see home directories",
                fix=[
                    "install the program elsewhere, for example: python3 -m venv /opt/gossamer",
                    "or name a home that one of your users owns: --home PATH",
                ],
            )


def _is_running(home: Home) -> bool:
    from gossamer.node.daemon.control.socket import NoDaemon, call

    try:
        call(home.control_socket, "status")
    except NoDaemon:
        return False
    return True


def _write(service: _Service, text: str) -> None:
    if service.file.exists():
        _check_generated_by_us(service)
    service.folder.mkdir(parents=True, exist_ok=True)
    partial = service.file.with_suffix(".partial")
    partial.write_text(text, "utf-8")
    partial.chmod(0o644)
    partial.replace(service.file)


def _check_generated_by_us(service: _Service) -> None:
    if not service.file.read_text("utf-8", "replace").startswith(MARK):
        raise ServiceError(
            f"{service.file} was not written by gossamer",
            why="units from other sources are never overwritten or removed",
            fix="move it away, or choose another name: --name N",
        )


def _flags(system: bool, name: str | None) -> str:
    return (" --system" if system else "") + ("" if name is None else f" --name {name}")
