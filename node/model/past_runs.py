"""Runs that a home has taken part in: what they were, how far they came, and what of them the next one needs.

Changes nothing of the runs that it looks at, so that it may do so beside a running node.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from msgspec import UNSET

from gossamer.gossip.blobs.manifests import FOLDER as SHARDS
from gossamer.node.checkpoints import FOLDER, step_in
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, SpecError, run_id, spec_from_bytes


@dataclass(frozen=True, slots=True)
class PastRun:
    """A run whose folder is in a home."""

    id: bytes
    spec: RunSpec
    step: int
    """Of the newest checkpoint; 0 without one."""


def past_run(home: Home, run: bytes | None) -> PastRun | None:
    """What ``home`` knows of ``run``; None where that is nothing that this version can read."""
    if run is None:
        return None
    folder = home.run_folder(run)
    try:
        data = (folder / SPEC_FILE).read_bytes()
        spec = spec_from_bytes(data)
    except (OSError, SpecError):
        return None
    return PastRun(run, spec, _newest_step(folder)) if blake3(data).digest() == run else None


def _newest_step(folder: Path) -> int:
    names = sorted(path.name for path in (folder / FOLDER).glob("*") if step_in(path.name) is not None)
    return (step_in(names[-1]) or 0) if names else 0


def bring_along(home: Home, spec: RunSpec) -> None:
    """Have what ``spec`` starts from where a node of it looks, if another run in ``home`` has it."""
    wanted = [] if spec.start is UNSET else [spec.start]
    if isinstance(spec.model, HuggingFaceSpec) and spec.model.files:
        wanted.append(spec.model.files)
    shards = home.run_folder(run_id(spec)) / SHARDS
    for root in wanted:
        if any(shards.glob(f"{root}-*")):
            continue
        for found in home.runs_folder.glob(f"*/{SHARDS}/{root}-*"):
            shards.mkdir(mode=0o700, parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                try:
                    os.link(found, shards / found.name)
                except PermissionError:  # Of a file system without links.
                    shutil.copyfile(found, shards / found.name)
            break
