"""Lists a home's runs, and copies their blobs for a new run. ``StoredRun`` reads how far one has come.

It never modifies the runs that it reads, so it is safe to use while a node is running.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from msgspec import UNSET

from gossamer.common.errors import Fix, GossamerError
from gossamer.common.system.files import share_file
from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.node.home.folder import BASE_FOLDER, CONTINUED_FOLDER, SPEC_FILE, Home
from gossamer.node.migrate.closed_specs import stored_spec
from gossamer.node.rules.plans import founding_changes, is_undone, rank_of
from gossamer.node.state.checkpoints import FOLDER, checkpoint_step_of
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, SpecError, first_run_id, run_id, spec_from_bytes

PLAN_FILE, PLANS = "plan.cbor", "plans"
"""In a run's folder: its present plan, unless that is the first, and all later ones that it has had, by hash."""


class UnreadableRun(GossamerError):
    """The spec in a run's folder is missing, damaged, or from a later version."""

    def __init__(self, folder: Path, why: str, fix: Fix = "") -> None:
        restore = f"restore {SPEC_FILE} from a backup or from another member's home, or join the run again"
        super().__init__(f"cannot read the run in {folder}", why=why, fix=fix or restore)
        self.folder = folder


@dataclass(frozen=True, slots=True)
class PastRun:
    id: bytes
    spec: RunSpec
    own_step: int
    """The step of this member's newest checkpoint; 0 if there is none."""


def past_run(home: Home, run: bytes | None) -> PastRun | None:
    """Return the stored ``run``, or None if it is missing or one of the ``unreadable_runs``."""
    with contextlib.suppress(UnreadableRun):
        if run is not None and (past := _read(home.run_folder(run))).id == run:
            return past
    return None


def past_runs(home: Home) -> list[PastRun]:
    """Return every stored run but the ``unreadable_runs``."""
    return [each for each in _read_all(home) if isinstance(each, PastRun)]


def unreadable_runs(home: Home) -> list[UnreadableRun]:
    return [each for each in _read_all(home) if isinstance(each, UnreadableRun)]


def last_stored_run(home: Home) -> PastRun | None:
    """Return the home's default run, or None if nothing of it is stored. Raises UnreadableRun."""
    run = home.remembered_run()
    if run is None or not _holds_a_run(home.run_folder(run)):
        return None
    return trained_plan(home, _read(home.run_folder(run)))


def earlier_plans(home: Home, spec: RunSpec) -> list[PastRun]:
    """Return the stored runs from which changes with earlier versions have led to ``spec``, oldest first."""
    ids = [first_run_id(spec), *(bytes.fromhex(each.plan) for each in founding_changes(spec))] * bool(
        rank_of(spec)
    )
    return [past for run in dict.fromkeys(ids) if (past := past_run(home, run))]


def trained_plan(home: Home, run: PastRun) -> PastRun:
    """Return ``run``, or the plan before it for as long as only that has a model here."""
    if not rank_of(run.spec) or has_model(home, run):
        return run
    sound = (past for past in reversed(earlier_plans(home, run.spec)) if not is_undone(past.id, run.spec))
    return next((past for past in sound if has_model(home, past)), run)


def _read_all(home: Home) -> Iterator[PastRun | UnreadableRun]:
    for folder in filter(_holds_a_run, sorted(home.runs_folder.glob("[!.]*/"))):
        try:
            yield _read(folder)
        except UnreadableRun as error:
            yield error


def _holds_a_run(folder: Path) -> bool:
    """A node that has not received the spec yet may already have a key and addresses."""
    return any(os.path.lexists(folder / name) for name in (SPEC_FILE, FOLDER, RECORDS))


def _read(folder: Path) -> PastRun:
    try:
        data = (folder / SPEC_FILE).read_bytes()
    except OSError as error:
        raise UnreadableRun(folder, f"{SPEC_FILE}: {error.strerror}") from error
    run = blake3(data).digest()
    if not run.hex().startswith(folder.name):
        raise UnreadableRun(folder, f"{SPEC_FILE} is damaged, or the folder was renamed")
    try:
        return PastRun(run, stored_plan(folder, run) or stored_spec(data), _newest_step(folder))
    except SpecError as error:
        raise UnreadableRun(folder, f"{error.what}: {error.why}", error.fixes) from error


def stored_plan(folder: Path, run: bytes, name: str = PLAN_FILE) -> RunSpec | None:
    """Return the later plan whose data the run's ``folder`` has. If it is damaged, a start enters it again."""
    with contextlib.suppress(OSError, GossamerError):
        if (plan := spec_from_bytes((folder / name).read_bytes())).plan and run_id(plan) == run:
            return plan
    return None


def has_merges(home: Home, run: PastRun) -> bool:
    return (home.run_folder(run.id) / RECORDS).exists()


def has_base(spec: RunSpec, run_folder: Path) -> bool:
    """A keeper lacks the base model."""
    return not isinstance(spec.model, HuggingFaceSpec) or (run_folder / BASE_FOLDER).exists()


def has_model(home: Home, run: PastRun) -> bool:
    """Return whether there is a trained model to load. A member that joined late may have only merges."""
    return run.own_step > 0 or (has_merges(home, run) and has_base(run.spec, home.run_folder(run.id)))


def continued_run(home: Home, spec: RunSpec) -> PastRun | None:
    """Return the run in ``home`` from whose weights ``spec`` starts."""
    if not spec.start:
        return None
    holders = [
        past
        for past in past_runs(home)
        if past.id.hex() in (spec.train.continues or ())[-1:] or _blob_files(home, past.id, spec.start)
    ]
    # Other runs with the same start hold those weights too.
    return min(holders, key=lambda past: past.spec.start == spec.start, default=None)


def _blob_files(home: Home, run: bytes | None, root: str) -> list[Path]:
    """Return the files of the blob ``root`` in the folder of ``run``, or of any run."""
    folder = "*" if run is None else home.run_folder(run).name
    stores = (BLOBS, f"{CONTINUED_FOLDER}/{BLOBS}")
    return [file for store in stores for file in home.runs_folder.glob(f"{folder}/{store}/{root}-*")]


def _newest_step(folder: Path) -> int:
    names = [path.name for path in (folder / FOLDER).glob("*") if checkpoint_step_of(path.name) is not None]
    return checkpoint_step_of(max(names, default="")) or 0


def copy_base_from_past_runs(home: Home, spec: RunSpec, blobs: Path) -> None:
    """Link or copy the base blobs that ``spec`` needs into ``blobs``, if another run in ``home`` has them."""
    wanted = [] if spec.start is UNSET else [spec.start]
    if isinstance(spec.model, HuggingFaceSpec) and spec.model.files:
        wanted.append(spec.model.files)
    if spec.one_byte and spec.lora:
        wanted.append(spec.one_byte.base)
    wanted += [source.listing for source, _ in spec.shared_sources]
    for root in wanted:
        if any(blobs.glob(f"{root}-*")):
            continue
        for source in _blob_files(home, None, root):
            blobs.mkdir(mode=0o700, parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):
                share_file(source, blobs / source.name)
            break
