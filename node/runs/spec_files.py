"""Says what a spec file stands for in a home: one of its runs, or a new one."""

from dataclasses import dataclass
from pathlib import Path

from gossamer.node.home.folder import Home
from gossamer.node.migrate.spec_files import SpecFile
from gossamer.node.runs.past_runs import PastRun, past_runs
from gossamer.node.runs.run_options import read_options
from gossamer.training.spec.run_spec import RunSpec, run_id


@dataclass(frozen=True, slots=True)
class FileInHome:
    spec: RunSpec
    run: PastRun | None
    """The run that began with the file, preferring the home's last."""
    is_settled: bool = False
    """True if ``spec`` is the stored spec of that run, because no other run can be derived from the file any more."""
    note: str = ""
    """What the user should know before a new run starts from the file."""


def read_in_home(home: Home, path: Path) -> FileInHome:
    """Raises SpecError."""
    file, last = SpecFile.read(path), home.remembered_run()
    runs = sorted(past_runs(home), key=lambda past: past.id != last)
    if run := next((past for past in runs if file.began(past.spec)), None):
        return FileInHome(run.spec, run, is_settled=True)
    spec = file.spec()
    run = next((past for past in runs if _began_with(home, past, spec)), None)
    return FileInHome(spec, run, note="" if run else file.note)


def _began_with(home: Home, run: PastRun, spec: RunSpec) -> bool:
    wanted = run_id(spec)
    return run.id == wanted or (
        run.spec.name == spec.name and read_options(home, run.id).spec_file == wanted.hex()
    )
