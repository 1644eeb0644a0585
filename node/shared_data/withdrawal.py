"""Deletes a home's copies of a source that a change of plan has withdrawn."""

from msgspec.structs import replace

from gossamer.node.home.folder import Home
from gossamer.node.result.examples import EXAMPLES_FILE
from gossamer.node.runs import taught_text
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.plans import delete_all
from gossamer.node.shared_data.location import folder_name
from gossamer.node.shared_data.provenance import Provenance
from gossamer.node.shared_data.records import discard_waiting
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import SharedDataSpec


def delete_source(home: Home, past: PastRun, source: SharedDataSpec, successor: RunSpec) -> None:
    """Delete its records, its tokens and its held-out passages in the plan ``past``. Raises OSError."""
    folder, runs = home.run_folder(past.id), home.runs_folder
    names = (folder_name(source), folder_name(source, "tokens"), taught_text.OWN, EXAMPLES_FILE.path)
    delete_all(folder / name for name in names)
    discard_waiting(runs, source)
    if (withdrawn := Provenance.of(runs, source)) is None:
        return
    # The steward may now delete those files, which must not count as an edit of another source in their folder.
    for each, _ in successor.shared_sources:
        if (known := Provenance.of(runs, each)) and known.files & withdrawn.files:
            replace(known, originals=known.originals.at(folder / folder_name(source))).store(runs, each)
