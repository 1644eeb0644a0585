"""Keeps an export from replacing the base model of another run in the same home."""

import os
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.common.system.files import is_same_file, replace
from gossamer.node.home.folder import BASE_FOLDER, Home
from gossamer.node.runs.past_runs import PastRun, past_runs


def detach_bases(home: Home, out: Path, exported: bytes | None) -> list[str]:
    """Let the runs whose base model is in ``out`` keep it, and return their names. Raises GossamerError.

    A hard link keeps the file by itself. A symbolic link is replaced with one.
    """
    names = []
    for run in past_runs(home):
        files = (home.run_folder(run.id) / BASE_FOLDER).glob("*.safetensors")
        linked = [file for file in files if _is_in(file, out)] if run.id != exported else []
        for link in filter(Path.is_symlink, linked):
            _make_hard(link, run, out)
        if linked:
            names.append(run.spec.name)
    return names


def _is_in(file: Path, out: Path) -> bool:
    original = out / file.name if out.is_dir() else out
    return file.exists() and original.exists() and is_same_file(original, file)


def _make_hard(link: Path, run: PastRun, out: Path) -> None:
    unfinished = link.with_suffix(".unfinished")
    try:
        unfinished.unlink(missing_ok=True)
        os.link(link.resolve(), unfinished)
        replace(unfinished, link)
    except OSError as error:
        raise GossamerError(
            f"{out} holds the model that the run {run.spec.name} started from",
            why="that run needs exactly these weights to start again or to merge adapters, and has no copy of them",
            fix=[
                "choose another path: gossamer export --out PATH",
                f"or first delete that run: gossamer runs remove {run.id.hex()[:16]}",
            ],
        ) from error
