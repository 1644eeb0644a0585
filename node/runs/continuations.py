"""The specs that ``gossamer train continue`` has written from a run, and that depend on it until they have trained.

Their initial weights are in ``continued/`` of that run's folder, where the node's own blob store cannot evict them.
"""

import os
from pathlib import Path

from gossamer.node.home.folder import CONTINUED_FOLDER, Home
from gossamer.node.runs.past_runs import past_runs
from gossamer.training.spec.run_spec import RunSpec

_SUFFIX = ".waiting"


def note_continuation(home: Home, run: bytes, spec: RunSpec, file: Path) -> None:
    """Record that ``spec``, in ``file``, starts from the weights of ``run``. Raises OSError."""
    note = home.run_folder(run) / CONTINUED_FOLDER / f"{spec.start}{_SUFFIX}"
    note.write_bytes(os.fsencode(file.resolve()))


def waiting_continuations(home: Home, run: bytes) -> list[Path]:
    """Return the spec files that continue ``run`` and have not trained in this home. They may have moved."""
    begun = {past.spec.start for past in past_runs(home) if past.own_step}
    notes = sorted((home.run_folder(run) / CONTINUED_FOLDER).glob(f"*{_SUFFIX}"))
    return [Path(os.fsdecode(note.read_bytes())) for note in notes if note.stem not in begun]


def forget_continuation(home: Home, spec: RunSpec) -> None:
    """Let the run from which ``spec`` starts be removed, as if ``spec`` had trained."""
    for note in home.runs_folder.glob(f"*/{CONTINUED_FOLDER}/{spec.start}{_SUFFIX}") if spec.start else ():
        note.unlink()
