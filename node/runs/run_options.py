"""The command-line options that a run was last started with, which apply again when it resumes.

Precedence, highest first: the new command line, a setting that has changed since the option was given, the
remembered option, and any other setting.
"""

import contextlib
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from gossamer.common.private_file import write_atomically
from gossamer.common.system import shell
from gossamer.common.system.access import create_private_folder
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import ConfigError, NodeConfig
from gossamer.node.home.config_file import LoadedConfig, load_config
from gossamer.node.home.folder import Home
from gossamer.training.spec.run_spec import RunSpec

OPTIONS_FILE = "options.json"
FILE_BYTES_MAX = 1 << 20
REMEMBERED = (
    *("data_path", "columns", "part", "device", "threads", "forward_only", "display_name", "train", "hours"),
    *("listen", "public", "relays", "allow", "lan", "dht", "metrics_listen", "epsilon", "share_whole_files"),
)
"""``base_path`` and ``wait_for`` matter only until a run has begun."""

_SURROGATE = re.compile("[\ud800-\udfff]")


class Option(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    value: Any
    configured: Any
    """The setting that the option overrode, or None if it was not set."""


class RunOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    settings: dict[str, Option] = {}
    public_bootstrap: list[str] = []
    """The peers that replaced the public network's default bootstrap peers."""
    spec_file: str = ""
    """The hash of the spec as its file has it. The run id is known only once the base model has been hashed."""
    has_been_up: bool = True
    """False until the run's model and data have loaded for the first time."""

    def without(self, *keys: str) -> RunOptions:
        settings = {key: option for key, option in self.settings.items() if key not in keys}
        return msgspec.structs.replace(self, settings=settings)

    def for_spec(self, spec: RunSpec) -> RunOptions:
        """Members divide shared data among themselves, so it has no ``--part``."""
        return self.without("part") if spec.shared_data else self

    def lasting_in(self, spec: RunSpec) -> RunOptions:
        """A run with shared data needs a member's files only until it has its own copy."""
        return self.without("data_path", "columns") if spec.shared_data else self

    @property
    def unstorable(self) -> list[str]:
        """The settings with bytes that are not UTF-8, which the name of a folder may have."""
        return [
            key
            for key, option in self.settings.items()
            if _SURROGATE.search(json.dumps([option.value, option.configured], ensure_ascii=False))
        ]

    def as_flags(self) -> str:
        words = [word for key, option in self.settings.items() for word in _flag(key, option.value)]
        return shell.join([*words, *_flag("bootstrap", self.public_bootstrap)])

    def public_flags(self, config: NodeConfig) -> list[str]:
        """Return what another command needs in order to be as public as a node with these options and ``config``."""
        return ["--public", *_flag("bootstrap", self.public_bootstrap)] if config.public else []

    def to_bytes(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def read_options(home: Home, run: bytes | None) -> RunOptions:
    """Raises ConfigError if the file is damaged: starting without its options could open the swarm to anyone."""
    if run is None:
        return RunOptions()
    file = home.run_folder(run) / OPTIONS_FILE
    try:
        with home.translate_errors(), file.open("rb") as stream:
            options = msgspec.json.decode(stream.read(FILE_BYTES_MAX), type=RunOptions)
        if unknown := options.settings.keys() - REMEMBERED:
            raise ConfigError(f"it has the unknown option {min(unknown)!r}")
        load_config(Path(os.devnull), {}, {key: option.value for key, option in options.settings.items()})
    except FileNotFoundError:
        return RunOptions()
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError, ConfigError) as error:
        raise ConfigError(
            f"cannot read {file}: {error.what if isinstance(error, ConfigError) else error}",
            why="it holds the options that this run was last started with",
            fix=f"remove it, and pass the options again: {shell.remove_file(file)}",
        ) from error
    return options


def write_options(home: Home, run: bytes, options: RunOptions) -> None:
    """Raises OSError."""
    create_private_folder(folder := home.run_folder(run))
    write_atomically(folder / OPTIONS_FILE, options.to_bytes())


def has_been_up(home: Home, run: bytes) -> bool:
    """Raises ConfigError."""
    return (home.run_folder(run) / OPTIONS_FILE).exists() and read_options(home, run).has_been_up


def options_in_force(
    remembered: Mapping[str, Option], configured: LoadedConfig, flags: Mapping[str, object]
) -> dict[str, Option]:
    """Return the ``remembered`` options that neither ``flags`` nor a changed setting override."""
    kept = {
        key: option
        for key, option in remembered.items()
        if _explicit(configured, key) in (None, option.configured)
    }
    data, data_before = flags.get("data_path"), remembered.get("data_path")
    if data_before and (
        "data_path" not in kept or (data and fixed_path(Path(str(data))) != data_before.value)
    ):
        kept.pop("columns", None)  # They are the columns of other data.
    return {key: option for key, option in kept.items() if flags.get(key) is None}


def member_options(home: Home, run: bytes | None) -> RunOptions:
    """Return the options of ``run`` that carry over to a continued run by themselves. Raises ConfigError."""
    return _options_apart_from_data(home, run).without("public")


def _options_apart_from_data(home: Home, run: bytes | None) -> RunOptions:
    options = read_options(home, run).without("data_path", "columns", "share_whole_files")
    with contextlib.suppress(ConfigError):  # The node reports broken settings when it starts.
        in_force = options_in_force(options.settings, load_config(home.config_file, os.environ), {})
        return msgspec.structs.replace(options, settings=in_force)
    return options


def dropped_options(home: Home, config: NodeConfig) -> RunOptions:
    """Return the member's options of the home's last start that ``config`` lacks."""
    try:
        last = _options_apart_from_data(home, home.remembered_run()).settings
    except ConfigError:  # A damaged file must not prevent the start of another run.
        return RunOptions()
    return RunOptions(settings={key: each for key, each in last.items() if each.value != _plain(config, key)})


def given_options(
    config: NodeConfig, configured: LoadedConfig, flags: Mapping[str, object]
) -> dict[str, Option]:
    """Return what to remember of ``flags``, which turned ``configured`` into ``config``."""
    given = (key for key in REMEMBERED if flags.get(key) is not None)
    return {key: Option(_plain(config, key), _explicit(configured, key)) for key in given}


def load_run_config(
    home: Home, run: bytes | None, environ: Mapping[str, str], flags: Mapping[str, object] = {}
) -> LoadedConfig:
    """Return the settings with which ``run`` would resume. Raises ConfigError."""
    kept = options_in_force(read_options(home, run).settings, load_config(home.config_file, environ), flags)
    loaded = load_config(
        home.config_file, environ, {**flags, **{key: option.value for key, option in kept.items()}}
    )
    origins = {key: f"{loaded.origins[key]}, remembered" for key in kept}
    return LoadedConfig(loaded.config, {**loaded.origins, **origins})


def fixed_path(path: Path) -> str:
    """Return ``path`` in a form that means the same in any working directory. It may name a data set on the Hub."""
    return path.as_posix() if HubName.of(path) else os.path.abspath(os.path.expanduser(path))


def _explicit(configured: LoadedConfig, key: str) -> Any:
    """Return None for a setting that is not set, so that setting it to its default counts as a change."""
    return None if configured.origins[key] == "default" else _plain(configured.config, key)


def _plain(config: NodeConfig, key: str) -> Any:
    value = getattr(config, key)
    if isinstance(value, Path):
        return fixed_path(value)
    return list(value) if isinstance(value, tuple) else value


def _flag(key: str, value: Any) -> list[str]:
    name = key.removesuffix("_path").replace("_", "-")
    if isinstance(value, bool):
        return [f"--{name}" if value else f"--no-{name}"]
    if key in ("part", "columns") and isinstance(value, list):
        value = ("/" if key == "part" else ",").join(map(str, value))
    return [
        word for each in (value if isinstance(value, list) else [value]) for word in (f"--{name}", str(each))
    ]
