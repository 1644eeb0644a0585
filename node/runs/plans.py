"""The plans of one run in a home. Those from versions 0.8 and 0.9 each have a folder of their own."""

from collections.abc import Iterable
from pathlib import Path

from gossamer.common.system.files import delete_tree
from gossamer.node.curve.history import CURVE_FILE, Curve
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.run_history import read_history
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.rules.plans import first_of, holds_out_alike, rank_of, steps_before
from gossamer.node.runs.past_runs import PLANS, PastRun, earlier_plans, past_runs, stored_plan
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.training.spec.run_spec import RunSpec, first_run_id, plan_hash, run_id


def latest_plans(runs: Iterable[PastRun]) -> list[PastRun]:
    """Return the latest plan of each run."""
    ranked = sorted(runs, key=lambda run: (rank_of(run.spec), run.id))
    return list({first_run_id(run.spec): run for run in ranked}.values())


def stored_plans(home: Home, spec: RunSpec) -> list[PastRun]:
    """Return all plans of a run, including any that has lost against another steward's."""
    return [run for run in past_runs(home) if first_run_id(run.spec) == first_run_id(spec)]


def own_plans(home: Home, spec: RunSpec) -> dict[str, RunSpec]:
    """Return the plans that the run's folder has had, by hash."""
    folder = home.run_folder(run := run_id(spec))
    stored = (stored_plan(folder, run, f"{PLANS}/{file.name}") for file in sorted(folder.glob(f"{PLANS}/*")))
    return {plan_hash(each).hex(): each for each in (first_of(spec), *stored) if each}


async def read_earlier_plans(home: Home, spec: RunSpec) -> EarlierPlans:
    plans = EarlierPlans.of(spec)
    for past in earlier_plans(home, spec):
        history = await read_history(disk := LocalDisk(home.run_folder(past.id)))
        points = (await CURVE_FILE.load(disk) or Curve()).points
        if not rank_of(past.spec) and holds_out_alike(spec):
            plans.loss_at_start = (await STATE_FILE.load(disk) or NodeState()).loss_at_start
        points = [point for point in points if point.height or plans.steps or not rank_of(past.spec)]
        if history.curves or points:
            own = {history.own_peer: max(history.own_steps, past.own_step)}
            plans.add(steps_before(past.spec), history.curves, points, own)
    return plans


def delete_all(paths: Iterable[Path]) -> None:
    for path in list(paths):
        if path.is_dir() and not path.is_symlink():
            delete_tree(path)
        else:
            path.unlink(missing_ok=True)
