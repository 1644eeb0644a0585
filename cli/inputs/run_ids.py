"""Finds one of a home's runs by its id, which the user may abbreviate."""

import re
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from gossamer.common.errors import GossamerError
from gossamer.node.home.folder import Home

if TYPE_CHECKING:
    from gossamer.node.runs.past_runs import PastRun

LISTED_MAX = 20
ID = "[0-9a-fA-F]{8,64}"

StoredRun = Annotated[
    str | None,
    typer.Option(
        "--run",
        metavar="RUN",
        help="Run to use, by its name or at least 8 digits of its id. Defaults to the last run of this home.",
    ),
]
RunningRun = Annotated[
    str | None,
    typer.Option(
        "--run",
        metavar="RUN",
        help="Fail unless the node is in this run, given by its name or at least 8 digits of its id.",
    ),
]


def _matches(run: PastRun, text: str) -> bool:
    return run.spec.name == text or bool(re.fullmatch(ID, text) and run.id.hex().startswith(text.lower()))


def names_a_run(home: Home, text: str) -> bool:
    from gossamer.node.runs.past_runs import past_runs

    return any(_matches(run, text) for run in past_runs(home))


def is_last(home: Home, run: PastRun) -> bool:
    """Return whether ``run`` is a plan of the home's default run."""
    from gossamer.node.runs.plans import stored_plans

    return any(plan.id == home.remembered_run() for plan in stored_plans(home, run.spec))


def check_is_current(home: Home, text: str | None) -> None:
    """Raise NoDaemon if ``text`` names another run than the home's last, which is the one that its node is in."""
    from gossamer.node.daemon.control.socket import NoDaemon

    if text is None or is_last(home, run := find_run(home, text, earlier_plan="run")):
        return
    start = f"start it: gossamer run --run {run.id.hex()[:16]}"
    raise NoDaemon(
        f"no node is running {run.spec.name}",
        why="a home's node is in one run at a time",
        fix=[start] if home.lock_holder() is None else ["stop the node: gossamer stop", f"then {start}"],
    )


def find_run(
    home: Home, text: str, *, earlier_plan: Literal["weights", "folder", "run"] = "weights"
) -> PastRun:
    """Return the run with the name ``text``, or whose id begins with it. Raises GossamerError or BadParameter.

    The id of an ``earlier_plan`` means its weights, and is refused if they are gone; or its folder; or the whole run.
    """
    from gossamer.node.runs.past_runs import has_model, past_runs, trained_plan, unreadable_runs
    from gossamer.node.runs.plans import latest_plans
    from gossamer.training.spec.run_spec import first_run_id

    runs = past_runs(home)
    found = [run for run in runs if _matches(run, text)]
    closed = [run for run in found if run.spec.is_closed]
    if len(found) == 2 and len(closed) == 1:  # A successor takes over the name once it has trained.
        found = [run for run in found if run not in closed and has_model(home, run)] or closed
    if (
        len(found) == 1
        and found[0].spec.name != text
        and (earlier_plan == "folder" or has_model(home, found[0]))
    ):
        return found[0]
    plans = {first_run_id(run.spec) for run in found}
    runs = latest_plans(runs)
    if (
        earlier_plan == "weights"
        and found
        and all(run.spec.name != text and run not in runs for run in found)
    ):
        raise GossamerError(
            f"the weights of {text[:16]} are no longer in this home",
            why=f"it is an earlier plan of {found[0].spec.name}, which has trained on since",
            fix=f"to use the run's present weights: --run {found[0].spec.name}",
        )
    found = [run for run in runs if first_run_id(run.spec) in plans]
    if len(found) == 1:
        return trained_plan(home, found[0])
    for error in () if found else unreadable_runs(home):  # The name of such a run is unknown.
        if not re.fullmatch(ID, text) or error.folder.name.startswith(text.lower()[:16]):
            raise error
    listed = ", ".join(
        f"{run.id.hex()[:16]} ({run.spec.name}, step {run.own_step:,})"
        for run in (found or runs)[:LISTED_MAX]
    )
    known = f"this home has {listed or 'no runs'}"
    if not found and not re.fullmatch(ID, text):
        raise typer.BadParameter(f"{text!r} is not a run id or the name of a run; {known}")
    raise GossamerError(
        f"several runs match {text}" if found else f"the run {text[:16]} is not in this home",
        why=known,
        fix=["pass the id of one: --run RUN_ID", "or name another home: --home PATH"],
    )
