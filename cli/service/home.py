"""The home of a service: whether a unit can start in it, and what a person types until it can.

Owns whose files a service may find there. The unit is written by ``cli.service.commands``.
"""

from __future__ import annotations

import os
import pwd
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from gossamer.cli.service.unit import Unit
from gossamer.common.errors import GossamerError

if TYPE_CHECKING:
    from gossamer.node.home.folder import Home


HIDDEN = (Path("/home"), Path("/root"), Path("/run/user"), Path("/tmp"), Path("/var/tmp"))  # noqa: S108 - not written to
"""Folders that a service of the machine does not see."""


class ServiceError(GossamerError):
    """systemd is not there, or will not do what was asked."""


def check_startable(home: Home, unit: Unit) -> None:
    """A unit that fails at every start is no use to anybody."""
    from gossamer.common.errors import IdentityError
    from gossamer.p2p.identity.keys import Identity

    if not home.identity_file.exists():
        raise IdentityError(
            f"no identity key at {home.identity_file}",
            why="a node needs a key to have a name",
            fix=typed("init", home, unit),
        )
    _check_owner(home, unit)
    Identity.load(home.identity_file)
    if home.remembered_run() is None:
        raise ServiceError(
            f"the home {home.data_folder} takes part in no run yet",
            why="a service goes on with the last run of its home, with the settings in config.toml",
            fix=f"{typed('join', home, unit)} 'INVITE'    then Ctrl-C once it trains, and install again",
        )
    if not unit.bootstrap_only:
        _check_data(home, unit)


def _check_data(home: Home, unit: Unit) -> None:
    """Where a node's own data are may have been typed for one life of it alone."""
    from gossamer.node.home.config_file import load_config
    from gossamer.node.model.past_runs import past_run
    from gossamer.training.spec.sections import StdlibDataSpec

    past = past_run(home, home.remembered_run())
    if past is None or isinstance(past.spec.data, StdlibDataSpec):
        return
    place = load_config(home.config_file, {}, {}).config.data_path
    if place is None:
        raise ServiceError(
            f"{past.spec.name} learns from your own data, and {home.config_file} does not say where they are",
            why="a service starts with the settings in that file alone",
            fix='add a line to it: data_path = "/PATH/TO/THEM"    and install again',
        )
    if unit.state_folder and any(Path(place).resolve().is_relative_to(hidden) for hidden in HIDDEN):
        raise ServiceError(
            f"a service of the machine cannot read {place}",
            why="it gets a user of its own, who sees no home folders and no temporary files",
            fix="move the data, for example to /srv, and set data_path to that"
            "    or name a home that one of your users owns: --home PATH",
        )


def _check_owner(home: Home, unit: Unit) -> None:
    """One command that root typed leaves files that the service cannot open."""
    folders = dict.fromkeys((home.data_folder, home.state_folder, home.config_folder))
    for folder in filter(Path.exists, folders):
        owner = folder.stat().st_uid
        for path in folder.rglob("*"):
            try:
                found = path.lstat().st_uid
            except FileNotFoundError:  # a node that runs there has removed it meanwhile
                continue
            if found == owner:
                continue
            # What is root's, systemd gives to the user that it makes.
            whose = "root" if unit.state_folder else name_of(owner)
            raise ServiceError(
                f"{path} belongs to {name_of(found)}, and its home to {name_of(owner)}",
                why="the service could not open it, and would fail at every start",
                fix=shlex.join([*sudo(), "chown", "-R", whose, str(folder)]),
            )


def name_of(uid: int) -> str:
    """Of a user; its number where it has none, which systemd and chown take as well."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def sudo() -> list[str]:
    """What a person has to put before a command of root's; who typed sudo for this one has no shell of root's."""
    return [] if os.geteuid() == 0 and "SUDO_USER" not in os.environ else ["sudo"]


def typed(verb: str, home: Home, unit: Unit) -> str:
    """A command of ours about ``home``, for a person to type; as the user that ``unit`` runs as, so that all is its."""
    from gossamer.node.home.folder import Home

    default = Home.locate(None, {}).data_folder
    named = [] if home.data_folder == default else ["--home", str(home.data_folder)]
    if not unit.system:
        return shlex.join(["gossamer", verb, *named])
    return shlex.join([*(["sudo", "-u", unit.user] if unit.user else sudo()), own_program(), verb, *named])


def own_program() -> str:
    """This program as sudo finds it, which does not look where a shell does."""
    program = Path(sys.executable).with_name("gossamer")
    return str(program) if program.exists() else "gossamer"
