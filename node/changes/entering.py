"""Prepares a home for a later plan."""

from pathlib import Path

from gossamer.common.private_file import write_atomically
from gossamer.common.system import files
from gossamer.common.system.access import create_private_folder
from gossamer.node.changes.cutting import Cutter
from gossamer.node.changes.purging import delete_withdrawn, forget_source
from gossamer.node.home.folder import Home
from gossamer.node.rules.plans import first_of
from gossamer.node.runs.past_runs import PLAN_FILE, PLANS, stored_plan
from gossamer.node.runs.plans import delete_all
from gossamer.node.shared_data.location import FOLDER, folder_name
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, plan_hash, run_id

STEMS = (FOLDER, "tokens")


def enter_plan(home: Home, plan: RunSpec) -> None:
    """Make ``plan`` that of its run's folder, with the data that it still reads. Raises GossamerError or OSError.

    No trainer may be running. Each step can be repeated after a crash.
    """
    folder, data = home.run_folder(run := run_id(plan)), canonical_bytes(plan)
    past = stored_plan(folder, run) or first_of(plan)
    if canonical_bytes(past) != data:
        Cutter(past, home.runs_folder).repeat(folder, plan)
        listings = {each.listing for each, _ in plan.shared_sources}
        for source in (each for each, _ in past.shared_sources if each.listing not in listings):
            forget_source(home, folder, source, plan)
        if past.shared_data and plan.shared_data and past.shared_data.listing != plan.shared_data.listing:
            _rename(folder, "", f"-{past.shared_data.listing[:16]}")
        create_private_folder(folder / PLANS)
        for name in (f"{PLANS}/{plan_hash(plan).hex()[:16]}.cbor", PLAN_FILE):
            write_atomically(folder / name, data)
    if plan.shared_data:  # The first source's folders have no suffix.
        _rename(folder, f"-{plan.shared_data.listing[:16]}", "")
    names = {folder_name(each, stem) for each, _ in plan.shared_sources for stem in STEMS}
    delete_all(
        each for stem in STEMS for each in folder.glob(f"{stem}-{'[0-9a-f]' * 16}") if each.name not in names
    )
    delete_withdrawn(home, plan)


def _rename(folder: Path, suffix: str, to: str) -> None:
    for stem in STEMS:
        if (folder / f"{stem}{suffix}").exists() and not (folder / f"{stem}{to}").exists():
            files.replace(folder / f"{stem}{suffix}", folder / f"{stem}{to}")
        delete_all([folder / f"{stem}{suffix}"])
