"""Stores the run in which a closed run trains on. Nothing in the closed run's folder is changed.

A successor is assembled in a hidden folder and then renamed, so a crash leaves either all of it or none.
"""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossamer.common.private_file import create_private
from gossamer.common.system import files
from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.gossip.discovery.address_book import PATH as PEERS_FILE
from gossamer.gossip.stewards.messages import KnownDecisions
from gossamer.gossip.stewards.stewardship import FILE as DECISIONS
from gossamer.gossip.stewards.stewardship import load_decisions
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.home.run_files import (
    BASE_PATH,
    BLOCKED,
    FINISH,
    JOINED,
    PAUSE,
    PRECISION,
    ROLE,
    ROUNDING,
    START,
    SWARM_KEY,
)
from gossamer.node.migrate.closed_specs import with_usable_fingerprints
from gossamer.node.rules.following import later_run, no_decisions, successor_in
from gossamer.node.runs.past_runs import PastRun, copy_base_from_past_runs, past_run, past_runs
from gossamer.node.runs.run_options import OPTIONS_FILE
from gossamer.training.spec.defaults import for_new_run
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

CHOICES = (OPTIONS_FILE, SWARM_KEY, BLOCKED, PAUSE, FINISH, PRECISION, ROUNDING, BASE_PATH)
"""The files with what a member has chosen for a run. None of them depends on the run's id."""
KEPT = (*CHOICES, PEERS_FILE, START, ROLE, JOINED)
"""What a successor keeps if it has the same members."""


def unchanged_successor(closed: RunSpec) -> RunSpec:
    """Return ``closed`` under today's rules. All members derive the same run from it."""
    return for_new_run(with_usable_fingerprints(closed))


def successor_of(home: Home, closed: PastRun) -> PastRun | None:
    """Return the stored run that goes on from ``closed``. Of several, it is the last or else the most trained."""
    last = home.remembered_run()
    continuing = [
        past
        for past in past_runs(home)
        if (earlier := past.spec.earlier)
        and not earlier.exported
        and [each.id for each in earlier.runs[-1:]] == [closed.id.hex()]
    ]
    found = max(continuing, key=lambda past: (past.id == last, past.own_step), default=None)
    return found or past_run(home, run_id(unchanged_successor(closed.spec)))


async def enter_decided_run(home: Home, past: PastRun) -> RunSpec | None:
    """Store the run that a ``ChangePlan`` has founded, if ``past`` knows of one. This member is a newcomer there.

    The caller must hold the home's lock. Raises GossamerError or OSError.
    """
    known = await load_decisions(LocalDisk(home.run_folder(past.id)), no_decisions(past.spec))
    if (plan := later_run(past.spec, known)) is None:
        return None
    spec = successor_in(plan, past.spec)
    with assembling(home, past) as folder:
        await DECISIONS.write(LocalDisk(folder), KnownDecisions(decisions=known.lasting))
        commit(home, past, spec, folder, KEPT)
    return spec


@contextlib.contextmanager
def assembling(home: Home, closed: PastRun) -> Iterator[Path]:
    """Yield an empty folder for ``commit``. The caller must hold the home's lock."""
    folder = home.runs_folder / f".after-{closed.id.hex()[:16]}"
    if folder.exists():  # A crash has left it.
        files.delete_tree(folder)
    folder.mkdir(mode=0o700)
    try:
        yield folder
    finally:
        if folder.exists():
            files.delete_tree(folder)


def commit(home: Home, closed: PastRun, spec: RunSpec, folder: Path, kept: Iterable[str] = CHOICES) -> None:
    """Make ``folder`` the run of ``spec``, with the ``kept`` files of ``closed``. Raises OSError."""
    target, source = home.run_folder(run_id(spec)), home.run_folder(closed.id)
    if (target / SPEC_FILE).exists():
        return
    for name in kept:
        with contextlib.suppress(FileNotFoundError):
            create_private(folder / name, (source / name).read_bytes())
    copy_base_from_past_runs(home, spec, folder / BLOBS)
    create_private(folder / SPEC_FILE, canonical_bytes(spec))
    if target.exists():  # A start that failed before it had the spec has left it.
        files.delete_tree(target)
    files.replace(folder, target, durable=True)
