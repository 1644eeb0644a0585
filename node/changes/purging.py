"""Deletes a home's copies of withdrawn text: in the run's own plans, in related runs and in half-written folders."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog
from msgspec import structs

from gossamer.common.errors import GossamerError
from gossamer.node.changes.cutting import kinds_of
from gossamer.node.home.folder import Home
from gossamer.node.result.examples import EXAMPLES_FILE
from gossamer.node.rules.plans import rank_of
from gossamer.node.runs import taught_text
from gossamer.node.runs.past_runs import PastRun, past_runs
from gossamer.node.runs.plans import delete_all, stored_plans
from gossamer.node.shared_data.location import folder_name, is_downloaded, source_location
from gossamer.node.shared_data.provenance import FOLDER, Provenance
from gossamer.node.shared_data.records import SCRATCH, delete_scratch, discard_waiting
from gossamer.node.shared_data.withdrawals import LEDGER, remember, withdrawn_text
from gossamer.training.data.documents import Text
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import Source
from gossamer.training.data.withdrawn import WithdrawnText
from gossamer.training.spec.run_spec import RunSpec, first_run_id, run_id
from gossamer.training.spec.shared_data import SharedDataSpec
from gossamer.training.spec.withdrawals import withdrawing

log = structlog.get_logger()


def delete_withdrawn(home: Home, spec: RunSpec) -> None:
    """Delete the sources that ``spec`` no longer has. It needs no fingerprints. Raises GossamerError or OSError."""
    remember(home.runs_folder, spec.withdrawals or ())
    delete_scratch(home.runs_folder)
    present = {each.listing for each, _ in spec.shared_sources}
    for past in stored_plans(home, spec):
        for source, _ in past.spec.shared_sources if rank_of(past.spec) < rank_of(spec) else ():
            if source.listing not in present:
                forget_source(home, home.run_folder(past.id), source, spec)
    named = tuple(listing for each in withdrawing(spec.withdrawals or ()) for listing in each.sources)
    _delete_in_related(home, spec, lambda _, source, __: source.listing.startswith(named))


def delete_copies(home: Home, spec: RunSpec) -> None:
    """Search the home once for the text that ``spec`` has withdrawn. Raises GossamerError or OSError."""
    runs, entries = home.runs_folder, spec.withdrawals or ()
    searched = runs / FOLDER / f"{first_run_id(spec).hex()[:32]}.searched"
    if read_note(searched, int) == len(entries):
        return
    text, own = withdrawn_text(runs, entries), {each.listing[:32] for each, _ in spec.shared_sources}

    def has_text(past: PastRun, source: SharedDataSpec, kind: Source) -> bool:
        folder = home.run_folder(past.id)
        is_here = not source.streamed and is_downloaded(folder, source)
        return is_here and _has(text, kind, replace(source_location(folder, past.spec, source), cache=None))

    _delete_in_related(home, spec, has_text)
    waiting = (each for each in (runs / FOLDER).glob("*/") if not each.name.startswith((SCRATCH, *own)))
    delete_all(each for each in waiting if _has(text, "text", DataLocation(each)))
    for note in runs.glob(f"*/{taught_text.EARLIER}"):
        rests = (text.cut_from(Text(each)) for each in read_note(note, tuple[str, ...]) or ())
        write_note(note, [each.text for each in rests if isinstance(each, Text)])
    write_note(searched, len(entries))


def _has(text: WithdrawnText, kind: Source, location: DataLocation) -> bool:
    with suppress(GossamerError):
        return any(map(text.spans_in, UserData(kind, location, ReadReport()).documents(ReadReport())))
    return False


def _delete_in_related(
    home: Home, spec: RunSpec, has_text: Callable[[PastRun, SharedDataSpec, Source], bool]
) -> None:
    present = {each.listing for each, _ in spec.shared_sources}
    for past in _related(home, spec):
        folder = home.run_folder(past.id)
        for (source, _), kind in zip(past.spec.shared_sources, kinds_of(past.spec), strict=False):
            is_here = source.listing not in present and (folder / folder_name(source)).exists()
            if is_here and has_text(past, source, kind):
                write_note(folder / LEDGER, spec.name)
                forget_source(home, folder, source, spec)
                log.warning(
                    f"deleted data of the run {past.spec.name} too, because it had the withdrawn text"
                )


def _related(home: Home, spec: RunSpec) -> Iterator[PastRun]:
    """A steward has no say over the runs of strangers."""

    def ties(each: RunSpec) -> set[str]:
        earlier = (run.id for run in (each.earlier.runs if each.earlier else ()))
        return {
            *earlier,
            first_run_id(each).hex(),
            run_id(each).hex(),
            each.founder or "",
            *(each.stewards or ()),
        }

    own = ties(spec) - {""}
    return (
        past
        for past in past_runs(home)
        if first_run_id(past.spec) != first_run_id(spec) and ties(past.spec) & own
    )


def forget_source(home: Home, folder: Path, source: SharedDataSpec, spec: RunSpec) -> None:
    """Delete the records, the tokens and the held-out passages of a source that ``spec`` lacks from a run's folder."""
    runs = home.runs_folder
    names = (folder_name(source), folder_name(source, "tokens"), taught_text.OWN, EXAMPLES_FILE.path)
    delete_all(folder / name for name in names)
    discard_waiting(runs, source)
    if (withdrawn := Provenance.of(runs, source)) is None:
        return
    # The steward may now delete those files, which must not count as an edit of any source in their folder.
    for each in (source, *(each for each, _ in spec.shared_sources)):
        if (known := Provenance.of(runs, each)) and known.is_compared and known.files & withdrawn.files:
            structs.replace(known, is_compared=False).store(runs, each)
