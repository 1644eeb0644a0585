"""Who may enter a node's run: loads and stores the key of a private swarm, and keeps runs for friends unlisted."""

import contextlib
from pathlib import Path

from gossamer.common.errors import SwarmKeyError
from gossamer.common.system import shell
from gossamer.common.system.files import exists
from gossamer.node.home.config import ConfigError, NodeConfig
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.defaults import is_for_strangers
from gossamer.training.spec.run_spec import RunSpec


def load_swarm_key(file: Path) -> SwarmKey | None:
    """Load a private swarm's key. Raises SwarmKeyError if it is missing, because the swarm would then be open."""
    key, mark = SwarmKey.load(file), _mark_of(file)
    if key is not None:
        with contextlib.suppress(OSError):  # A full disk should not prevent startup.
            mark.touch(mode=0o600)
    elif exists(mark):
        raise SwarmKeyError(
            f"{file} is missing",
            why="this swarm is private, and running without its key would let any peer connect",
            fix=[
                "restore it from a backup, or join again: gossamer join 'INVITE'",
                "or make a new key, and invite the others again: gossamer run --private",
                "or open the swarm to anyone: gossamer run --no-private",
            ],
        )
    return key


def open_swarm(file: Path) -> None:
    """Let a run start without the key ``file``, even if it once had one. Raises ConfigError while the key exists."""
    if exists(file):
        raise _already_private(file, "leave out --no-private")
    _mark_of(file).unlink(missing_ok=True)


def check_unlisted(key_file: Path, config: NodeConfig) -> None:
    """Raise ConfigError if ``config`` would list a private run in public."""
    if config.public:
        raise _already_private(key_file, "pass --no-public", "public")


def _already_private(key_file: Path, fix: str, setting: str = "") -> ConfigError:
    return ConfigError(
        "this run is already private",
        why="its other members connect only with the swarm key",
        fix=[fix, f"or open it on every member: {shell.remove_file(key_file)}, and pass --no-private once"],
        setting=setting,
    )


def _mark_of(key_file: Path) -> Path:
    """Return the file that shows that a run has had a key."""
    return key_file.with_name("private")


def check_may_be_listed(spec: RunSpec, config: NodeConfig) -> None:
    """Raise ConfigError if ``config`` would list a run in public that cannot withstand strangers."""
    unlisted = "train with those whom you invite: pass --no-public, and --relays if you need them"
    if config.public and spec.one_byte:
        raise ConfigError(
            f"--public is refused, because {spec.name} is a one-byte run",
            why="probes cannot be verified, so any visitor could spoil the model",
            fix=unlisted,
            setting="public",
        )
    if config.public and not is_for_strangers(spec):
        raise ConfigError(
            f"--public is refused, because {spec.name} has the rules for friends",
            why="a few visitors could outvote its members and spoil the model",
            fix=[
                unlisted,
                "or write a spec with the rules for strangers: gossamer train new public.toml --public",
            ],
            setting="public",
        )
