"""The run that a node is asked to start."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import PastRun, past_run
from gossamer.node.runs.spec_files import read_in_home
from gossamer.training.spec.run_spec import RunSpec, run_id


@dataclass(frozen=True, slots=True)
class FromSpec:
    """A spec from a file. Whether its run is new is known only once its base model has been hashed."""

    spec: RunSpec
    earlier: bytes | None = None
    """The run in this home that began with the same file."""
    model: str | None = None
    """The ``--model`` for which the spec was planned."""
    note: str = ""
    """What the user should know about the file."""


@dataclass(frozen=True, slots=True)
class Resume:
    run: bytes


@dataclass(frozen=True, slots=True)
class Join:
    run: bytes
    addresses: Sequence[str]


Target = FromSpec | Resume | Join


def target_of_file(home: Home, path: Path, model: str | None = None) -> FromSpec | Resume:
    """Raises SpecError."""
    file = read_in_home(home, path)
    if file.run and file.is_settled:
        return Resume(file.run.id)
    return FromSpec(file.spec, file.run.id if file.run else None, model, file.note)


def superseded_run(home: Home, spec: RunSpec) -> PastRun | None:
    """Return the home's last run if ``spec`` is an edit of its file, and so starts again from step 0."""
    past = past_run(home, home.remembered_run())
    if past is None or past.spec.name != spec.name or not past.own_step or past.spec.is_custom:
        return None
    if spec.start or home.run_folder(run_id(spec)).exists():
        return None
    return past
