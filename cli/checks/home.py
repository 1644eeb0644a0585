"""Checks of a home's keys, settings and disk."""

import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from gossamer.cli.checks.finding import CheckContext, Finding, failure
from gossamer.common.errors import AddressError
from gossamer.common.formatting import format_bytes
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.common.system import shell
from gossamer.common.system.files import sync
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import ConfigError
from gossamer.node.home.folder import fix_for
from gossamer.node.runs.run_options import load_run_config

FREE_BYTES_MIN = 256 << 20
FREE_BYTES_WANTED = 2 << 30
PROBE_BYTES = 1 << 20
SYNCS = 5
SYNC_S_WANTED = 0.25
"""Every Paxos promise in a merge waits for an fsync, and so does every probe batch."""


def check_key(context: CheckContext) -> Sequence[Finding]:
    """Check that the key files are valid and readable only by their owner. A new home needs none."""
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.identity.swarm_key import SwarmKey

    file = context.home.identity_file
    run = context.home.remembered_run()
    if run is None and not os.path.lexists(file):
        return [Finding(check="key", level="ok", found=f"none yet; gossamer init or join will create {file}")]
    peer = Identity.load(file).peer
    findings = [Finding(check="key", level="ok", found=f"{file} is peer {peer}; only you can read it")]
    if run is not None and SwarmKey.load(swarm_file := context.home.swarm_key_file(run)) is not None:
        found = f"{swarm_file} makes the swarm private; only you can read it"
        findings.append(Finding(check="key", level="ok", found=found))
    return findings


_PATH_LABELS = {"data_path": "data_path", "base_path": "base_path", "log_file": "the folder of log_file"}


def check_settings(context: CheckContext) -> Sequence[Finding]:
    from gossamer.gossip.discovery.address_book import check_address
    from gossamer.p2p.libp2p.relay_listening import parse_relay

    file = context.home.config_file
    try:
        loaded = load_run_config(context.home, context.run, context.environ)
        config = loaded.config
        for address in (*config.announce, *filter(parse_relay, config.listen)):
            check_address(address, chars_max=DEFAULT_LIMITS.address_chars_max)
    except (ConfigError, AddressError) as error:
        return [failure("settings", error)]
    paths = {
        "data_path": None if config.data_path and HubName.of(config.data_path) else config.data_path,
        "base_path": config.base_path,
        "log_file": config.log_file and config.log_file.parent,
    }
    missing = [(key, path) for key, path in paths.items() if path is not None and not path.exists()]
    if missing:
        return [
            Finding(
                check="settings",
                level="fail",
                found=", ".join(f"{_PATH_LABELS[key]} does not exist: {path}" for key, path in missing),
                why="a node with these settings cannot start",
                fix=f"correct it where it is set: {', '.join(loaded.origins[key] for key, _ in missing)}",
            )
        ]
    where = str(file) if file.exists() else f"{file} (not found: using defaults)"
    return [Finding(check="settings", level="ok", found=where)]


def check_disk(context: CheckContext) -> Sequence[Finding]:
    """Check that the home's folders are writable, have free space and sync fast enough for merges."""
    home = context.home
    return [_check_folder(folder) for folder in dict.fromkeys((home.data_folder, home.state_folder))]


def _check_folder(folder: Path) -> Finding:
    # A new home does not exist yet, so test the folder in which it will be created.
    existing = next(each for each in (folder, *folder.parents) if os.path.lexists(each))
    try:
        free = shutil.disk_usage(existing).free
        sync_s = _sync_s(existing)
    except FileNotFoundError, NotADirectoryError:
        return Finding(
            check="disk",
            level="fail",
            found=f"{existing} is a file or a broken link, not a folder",
            why="a node stores its key, weights and checkpoints there",
            fix="name another home: --home PATH",
        )
    except OSError as error:
        return Finding(
            check="disk",
            level="fail",
            found=f"cannot write to {folder}: {error.strerror}",
            why="a node that cannot write cannot save checkpoints or vote in merges",
            fix=fix_for(error, existing),
        )
    found = f"{folder}: {format_bytes(free)} free, written and synced in {1000 * sync_s:.1f} ms"
    if free < FREE_BYTES_WANTED:
        return Finding(
            check="disk",
            level="fail" if free < FREE_BYTES_MIN else "warn",
            found=found,
            why="on a full disk checkpoints fail, which puts the work since the last one at risk",
            fix=f"free some space: {shell.free_space(existing)}    or lower disk_bytes_max in config.toml",
        )
    if sync_s > SYNC_S_WANTED:
        return Finding(
            check="disk",
            level="warn",
            found=found,
            why="a node syncs to disk before each vote, so every merge waits for this disk",
            fix="stop the node, move its home to a faster disk, and from then on pass: --home PATH"
            "    current location: gossamer config paths",
        )
    return Finding(check="disk", level="ok", found=found)


def _sync_s(folder: Path) -> float:
    """Return the median time to write and sync a small block. Raises OSError."""
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(os.urandom(PROBE_BYTES))
        sync(file.fileno())
        durations_s = []
        for _ in range(SYNCS):
            began_s = time.perf_counter()
            file.write(os.urandom(4096))
            sync(file.fileno())
            durations_s.append(time.perf_counter() - began_s)
    return statistics.median(durations_s)
