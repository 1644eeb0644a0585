"""Generate a node's systemd unit file. This module does no I/O.

A user unit gets only the hardening options that need no privileges. A system unit is also sandboxed so that
it can write only to its home and its data sets from the Hub.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.monitoring.activity import STALLED_START_S
from gossamer.node.daemon.process.signals import STOP_S_MAX

MARK = "# Written by gossamer service install"
BOOTSTRAP_ONLY = "--bootstrap-only"
BACK_OFF_SINCE = 254
"""The first systemd version that supports restart backoff."""
WATCHDOG_S = 120
NVIDIA_MODPROBE = Path("/usr/bin/nvidia-modprobe")
"""CUDA runs this setuid program to load its kernel modules, which the hardening below prevents."""

HARDENING = (
    "NoNewPrivileges=yes",
    "LockPersonality=yes",
    "RestrictNamespaces=yes",
    "RestrictRealtime=yes",
    "RestrictSUIDSGID=yes",
    "RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK",
    "SystemCallArchitectures=native",
    "SystemCallFilter=@system-service",
    "SystemCallErrorNumber=EPERM",
    "UMask=0077",
    "# A core dump would contain the private key.",
    "LimitCORE=0",
)
SYSTEM_HARDENING = (
    "CapabilityBoundingSet=",
    "ProtectSystem=strict",
    "ProtectKernelTunables=yes",
    "ProtectKernelModules=yes",
    "ProtectKernelLogs=yes",
    "ProtectControlGroups=yes",
    "ProtectHostname=yes",
    "ProtectProc=invisible",
    "PrivateTmp=yes",
    "PrivateMounts=yes",
    "RemoveIPC=yes",
    "KeyringMode=private",
    "# Left out on purpose: PrivateDevices= and ProtectClock= hide accelerators, and",
    "# MemoryDenyWriteExecute= keeps torch from compiling its kernels.",
)
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Unit:
    """The parameters of a unit file.

    With ``state_folder``, systemd creates the home and assigns it to a dynamic user. Otherwise a system unit
    runs as ``user``.
    """

    name: str
    command: Sequence[str]
    home: Path
    system: bool = False
    user: str | None = None
    state_folder: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    hub_data: Path | None = None
    """The folder of ``user`` for data sets from the Hub, which may not exist."""
    systemd_version: int
    has_nvidia_driver: bool = False

    @property
    def bootstrap_only(self) -> bool:
        return BOOTSTRAP_ONLY in self.command

    @property
    def file_name(self) -> str:
        return f"{self.name}.service"

    def text(self) -> str:
        """Return the unit file. Raises GossamerError if a path contains control characters."""
        target = "multi-user.target" if self.system else "default.target"
        return "\n".join([*self._unit(), "", *self._service(), "", "[Install]", f"WantedBy={target}", ""])

    def _unit(self) -> list[str]:
        manager = "systemctl" if self.system else "systemctl --user"
        network = ["Wants=network-online.target", "After=network-online.target"] if self.system else []
        return [
            f"{MARK}, which overwrites it. To customize it: {manager} edit {self.file_name}",
            "[Unit]",
            f"Description=Gossamer node in {_escape_specifiers(str(self.home))}",
            *network,
            "# Never give up restarting.",
            "StartLimitIntervalSec=0",
        ]

    def _service(self) -> list[str]:
        handed_over = int(ExitCode.HANDED_OVER)
        backs_off = self.systemd_version >= BACK_OFF_SINCE
        # A data drive or an address may appear later, so retry configuration errors if backoff makes that cheap.
        final = (ExitCode.USAGE,) if backs_off else (ExitCode.USAGE, ExitCode.CONFIG)
        return [
            "[Service]",
            "Type=notify",
            *(f"Environment={_quoted(f'{key}={value}')}" for key, value in sorted(self.environment.items())),
            *(self._load_nvidia_driver() if self.has_nvidia_driver and not self.bootstrap_only else []),
            f"ExecStart={' '.join(_quoted(word).replace('$', '$$') for word in _startable(self.command))}",
            "# Reopen the log file.",
            "ExecReload=/bin/kill -HUP $MAINPID",
            "# The node extends this for as long as its start makes progress.",
            f"TimeoutStartSec={STALLED_START_S}",
            f"WatchdogSec={WATCHDOG_S}",
            "",
            "# Resume from the last checkpoint after any failure, except errors that the user must fix.",
            "Restart=on-failure",
            "RestartSec=5",
            *(["RestartSteps=6", "RestartMaxDelaySec=300"] if backs_off else []),
            f"RestartPreventExitStatus={' '.join(str(int(code)) for code in final)}",
            "# gossamer stop --hand-over: restart with the version that is now installed.",
            f"SuccessExitStatus={handed_over}",
            f"RestartForceExitStatus={handed_over}",
            "",
            "# On SIGTERM the node notifies its peers, writes a checkpoint and exits.",
            "KillMode=mixed",
            f"TimeoutStopSec={STOP_S_MAX}",
            "",
            *HARDENING,
            *(self._system_service() if self.system else []),
        ]

    def _load_nvidia_driver(self) -> list[str]:
        return [
            "# The node may not load CUDA's kernel modules, and would train on the CPU without them.",
            f"ExecStartPre=-+{NVIDIA_MODPROBE} --unified-memory --create-nvidia-device-file=0",
        ]

    def _system_service(self) -> list[str]:
        if self.state_folder:
            identity = [
                "DynamicUser=yes",
                f"StateDirectory={self.name}",
                "StateDirectoryMode=0700",
                "ProtectHome=yes",
            ]
        else:
            assert self.user is not None
            identity = [
                f"User={self.user}",
                f"ReadWritePaths={_quoted(str(self.home))}",
                *([f"ReadWritePaths={_quoted(f'-{self.hub_data}')}"] if self.hub_data else []),
                "ProtectHome=read-only",
            ]
        return [*identity, *SYSTEM_HARDENING]


def _startable(command: Sequence[str]) -> Sequence[str]:
    """systemd refuses these characters in the path of a program, even if it is quoted, but not in an argument."""
    return (
        ["/bin/sh", "-c", 'exec "$0" "$@"', *command] if re.search(r"""['"\\$*?[]""", command[0]) else command
    )


def _quoted(word: str) -> str:
    """Quote ``word`` for a unit file and escape its specifiers."""
    if _CONTROL.search(word):
        raise GossamerError(
            f"{word!r} cannot be written into a unit file",
            why="a unit file cannot contain control characters",
            fix="name a folder without them: --home PATH",
        )
    escaped = _escape_specifiers(word).replace("\\", "\\\\").replace('"', '\\"')
    return escaped if re.fullmatch(r"[\w@%+=:,./-]+", word) else f'"{escaped}"'


def _escape_specifiers(text: str) -> str:
    return text.replace("%", "%%")
