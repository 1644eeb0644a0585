"""Check that a service can start in a home, and suggest the commands that prepare it."""

import contextlib
import os
import re
import sys
from pathlib import Path

from gossamer.cli.service.unit import Unit
from gossamer.common.errors import GossamerError, IdentityError
from gossamer.common.proxies import proxy_variables
from gossamer.common.system import shell
from gossamer.common.system.access import is_root
from gossamer.common.system.files import exists
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.folder import Home
from gossamer.node.runs.run_options import load_run_config, read_options
from gossamer.training.spec.sections import StdlibDataSpec

HIDDEN = (Path("/home"), Path("/root"), Path("/run/user"), Path("/tmp"), Path("/var/tmp"))  # noqa: S108 - not written to
"""Folders that a system service with a dynamic user cannot see."""
_DEVICE_VARIABLE = re.compile(
    r"(CUDA|HIP|ROCR)_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|GPU_DEVICE_ORDINAL|HSA_\w+|PYTORCH_(?!VERSION)\w+|LD_LIBRARY_PATH"
    r"|(OMP|MKL)_NUM_THREADS|GOSSAMER_(DEVICE|THREADS|TRAIN|COMPILE|BASE_PRECISION|\w*MEMORY\w*|RAM_\w+|PAUSE_\w+)"
)


class ServiceError(GossamerError):
    """systemd is unavailable, or a unit cannot be installed, started or removed."""


def check_startable(home: Home, unit: Unit) -> None:
    """Raise a GossamerError if ``unit`` would fail at every start in ``home``."""
    from gossamer.p2p.identity.keys import Identity

    if not exists(home.identity_file):
        raise IdentityError(
            f"no identity key at {home.identity_file}",
            why="a node's peer id is derived from its key",
            fix=command_line("init", home, unit),
        )
    _check_owner(home, unit)
    Identity.load(home.identity_file)
    if home.remembered_run() is None:
        raise ServiceError(
            f"the home {home.data_folder} has not joined a run yet",
            why="a service resumes the last run of its home, with its options and the settings in config.toml",
            fix=[
                f"{command_line('join', home, unit)} 'INVITE'",
                "then Ctrl-C once it trains, and install again",
            ],
        )
    if not unit.bootstrap_only:
        _check_data(home, unit)


def _check_data(home: Home, unit: Unit) -> None:
    """Check that the service can read the data that the run remembers, or else that config.toml names."""
    from gossamer.node.runs.past_runs import past_run

    past = past_run(home, home.remembered_run())
    if past is None or isinstance(past.spec.data, StdlibDataSpec) or past.spec.shared_data:
        return
    config = load_run_config(home, past.id, {}).config
    if not config.train:
        return
    if (data_path := config.data_path) is None:
        raise ServiceError(
            f"{past.spec.name} trains on your own data, but {home.config_file} does not say where it is",
            why="a service has only that file, and the options that the run was last started with",
            fix=['add a line to it: data_path = "/PATH/TO/DATA"', "and install again"],
        )
    if HubName.of(data_path):
        return
    if unit.state_folder and any(Path(data_path).resolve().is_relative_to(hidden) for hidden in HIDDEN):
        raise ServiceError(
            f"a system service cannot read {data_path}",
            why="it runs as a dynamic user, which cannot see home directories or temporary files",
            fix=[
                "move the data, for example to /srv, and set data_path to that",
                "or name a home that one of your users owns: --home PATH",
            ],
        )


def _check_owner(home: Home, unit: Unit) -> None:
    """Check that all files belong to the home's owner. A command run as root leaves files the service cannot open."""
    folders = dict.fromkeys((home.data_folder, home.state_folder, home.config_folder))
    for folder in filter(Path.exists, folders):
        owner = folder.stat().st_uid
        for path in folder.rglob("*"):
            try:
                file_owner = path.lstat().st_uid
            except FileNotFoundError:  # A running node has just removed it.
                continue
            if file_owner == owner:
                continue
            # systemd transfers root's files to the dynamic user.
            new_owner = "root" if unit.state_folder else user_name(owner)
            raise ServiceError(
                f"{path} belongs to {user_name(file_owner)}, but the home belongs to {user_name(owner)}",
                why="the service could not open it, and would fail at every start",
                fix=shell.join([*sudo(), "chown", "-R", new_owner, str(folder)]),
            )


def remembered_settings(home: Home) -> list[str]:
    """Return the lines that say which of the user's options a service has, and which it lacks."""
    lines = []
    if options := read_options(home, home.remembered_run()).as_flags():
        lines.append(f"options   as at the run's last start: {options}")
    if carried := device_environment():
        lines.append(
            f"device    as in this terminal: {shell.join([f'{k}={v}' for k, v in sorted(carried.items())])}"
        )
    settings = {key for key in os.environ if key.startswith("GOSSAMER_")}
    if ignored := sorted(settings - {"GOSSAMER_HOME", *carried}):
        lines.append(f"note      not in the unit: {', '.join(ignored)}; write them to {home.config_file}")
    return lines


def user_name(uid: int) -> str:
    """Return the user name for ``uid``, or else the number, which systemd and chown also accept."""
    if sys.platform != "win32":
        import pwd

        with contextlib.suppress(KeyError):
            return pwd.getpwuid(uid).pw_name
    return str(uid)


def sudo() -> list[str]:
    """Return the prefix for suggested commands that need root. It is empty only in a real root shell."""
    return [] if is_root() and "SUDO_USER" not in os.environ else ["sudo"]


def command_line(verb: str, home: Home, unit: Unit) -> str:
    """Return a ``gossamer`` command line for ``home`` that runs as the unit's user, who must own the files."""
    default = Home.locate(None, {}).data_folder
    named = [] if home.data_folder == default else ["--home", str(home.data_folder)]
    if not unit.system:
        return shell.join(["gossamer", verb, *named])
    return shell.join([*(["sudo", "-u", unit.user] if unit.user else sudo()), program_path(), verb, *named])


def program_path() -> str:
    """Return the full path of ``gossamer`` if possible, because sudo does not search the user's PATH."""
    program = Path(sys.executable).with_name("gossamer")
    return str(program) if program.exists() else "gossamer"


def hub_environment() -> dict[str, str]:
    """Return the variables that locate the Hub and its cache. The token is secret, so it is left out."""
    names = ("HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "HF_ENDPOINT", "XDG_CACHE_HOME")
    return {name: os.environ[name] for name in names if os.environ.get(name)}


def device_environment() -> dict[str, str]:
    """Return the variables that decide which device a node uses, and how. An empty one may hide all cards."""
    return {name: value for name, value in os.environ.items() if _DEVICE_VARIABLE.fullmatch(name)}


def proxy_environment() -> dict[str, str]:
    """Others may read a service's file, so a proxy with a password is left out."""
    certificates = {
        name: os.environ[name] for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if os.environ.get(name)
    }
    return certificates | {name: value for name, value in proxy_variables().items() if "@" not in value}


def secrets_advice() -> list[str]:
    lines = ["also      hf auth login    HF_TOKEN is not copied into the service"] * bool(
        os.environ.get("HF_TOKEN")
    )
    if names := ", ".join(sorted(proxy_variables().keys() - proxy_environment().keys())):
        lines.append(
            f"also      add {names} to the service yourself    a proxy with a password is not copied"
        )
    return lines
