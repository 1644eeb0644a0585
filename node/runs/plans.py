"""The plans of one run in a home. Each has its own folder, of which an earlier plan keeps only its history."""

from collections.abc import Iterable
from pathlib import Path

from gossamer.common.system.files import delete_tree
from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.gossip.stewards.stewardship import FILE as DECISIONS
from gossamer.node.curve.history import CURVE_FILE, Curve
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.run_history import HISTORY_FILE, read_history
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import CONTINUED_FOLDER, SPEC_FILE, Home
from gossamer.node.rules.plans import changes_of, first_plan, rank_of
from gossamer.node.runs.past_runs import PastRun, earlier_plans, past_runs
from gossamer.node.runs.successors import KEPT
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.training.spec.run_spec import RunSpec, first_run_id

_FILES = (HISTORY_FILE, CURVE_FILE, STATE_FILE, DECISIONS)
HISTORY = {SPEC_FILE, *KEPT, *(each.path for each in _FILES), RECORDS.partition("/")[0], CONTINUED_FOLDER}
"""What remains in the folder of an earlier plan, with the files that lead a start from there to the next."""


def latest_plans(runs: Iterable[PastRun]) -> list[PastRun]:
    """Return the latest plan of each run."""
    ranked = sorted(runs, key=lambda run: (rank_of(run.spec), run.id))
    return list({first_run_id(run.spec): run for run in ranked}.values())


def stored_plans(home: Home, spec: RunSpec) -> list[PastRun]:
    """Return all plans of a run, including any that has lost against another steward's."""
    return [run for run in past_runs(home) if first_run_id(run.spec) == first_run_id(spec)]


async def read_earlier_plans(home: Home, spec: RunSpec) -> EarlierPlans:
    plans = EarlierPlans.of(spec)
    for past in earlier_plans(home, spec):
        history = await read_history(disk := LocalDisk(home.run_folder(past.id)))
        points = (await CURVE_FILE.load(disk) or Curve()).points
        if not past.spec.follows and _held_out(spec) == _held_out(first_plan(spec)):
            plans.loss_at_start = (await STATE_FILE.load(disk) or NodeState()).loss_at_start
        points = [point for point in points if point.height or plans.marks or not past.spec.follows]
        if history.curves or points:
            plans.add(history.curves, points, history.own_peer, max(history.own_steps, past.own_step))
    return plans


def _held_out(spec: RunSpec) -> str:
    return spec.shared_data.listing if spec.shared_data else ""


def free_earlier_plans(home: Home, spec: RunSpec, *, may_undo: bool, spared: Iterable[str]) -> None:
    """Delete their weights and data. To undo a change, a steward needs the weights with which its plan began.

    Call it once ``spec`` has a model of its own. Raises OSError.
    """
    kept, freed = {*HISTORY, *spared}, {each.plan for each in changes_of(spec) if each.frees}
    for past in stored_plans(home, spec):
        if past.id.hex() in freed:
            folder, start = (
                home.run_folder(past.id),
                past.spec.start if may_undo and past.spec.follows else None,
            )
            delete_all(
                each for each in folder.glob(f"{BLOBS}/*") if not (start and each.name.startswith(start))
            )
            delete_all(each for each in folder.iterdir() if each.name not in kept and each.name != BLOBS)


def delete_all(paths: Iterable[Path]) -> None:
    for path in list(paths):
        if path.is_dir() and not path.is_symlink():
            delete_tree(path)
        else:
            path.unlink(missing_ok=True)
