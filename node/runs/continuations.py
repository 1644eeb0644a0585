"""The specs that ``gossamer train continue`` has written from a run, and that depend on it until they have trained.

Their initial weights are in ``continued/`` of that run's folder, where the node's own blob store cannot evict them.
"""

import os
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.node.home.folder import CONTINUED_FOLDER, Home
from gossamer.node.runs.past_runs import PastRun, has_model, past_runs
from gossamer.training.spec.run_spec import RunSpec, needs_program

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


def continuable_run(home: Home, past: PastRun | None, named: str | None) -> PastRun:
    """Return ``past``, or raise GossamerError. ``named`` is what the user called it."""
    if past is not None and past.spec.is_custom:
        raise needs_program(
            past.spec, "has no end to continue from", fix="start your program again: it resumes the run"
        )
    if past is None or not has_model(home, past):
        raise GossamerError(
            "there is no run to continue",
            why=f"{'the last run' if named is None else f'the run {named[:16]}'} in this home has no checkpoint",
            fix=["train first: gossamer run", "or name the home of a node that has trained: --home PATH"],
        )
    return past
