"""Remembers where a founder's files for a mixture are, from its plan to its start. A node has only one ``--data``."""

import os
from collections.abc import Sequence
from pathlib import Path

from gossamer.node.home.folder import Home
from gossamer.node.runs.run_options import fixed_path
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import SharedDataSpec


def remember_origins(home: Home, spec: RunSpec, paths: Sequence[Path]) -> None:
    """``paths`` are those of ``data.mixed``. Raises GossamerError."""
    for source, path in zip(spec.mixed_sources, paths, strict=True):
        if not source.name:
            with home.translate_errors():
                for folder in (home.specs_folder.parent, home.specs_folder):
                    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_note(_note(home, source), os.fsencode(fixed_path(path)))


def origin_of(home: Home, source: SharedDataSpec) -> Path | None:
    path = read_note(_note(home, source), bytes)
    return Path(os.fsdecode(path)) if path else None


def _note(home: Home, source: SharedDataSpec) -> Path:
    return home.specs_folder / f"{source.listing[:32]}.origin"
