"""Simulate a week of four members with random daily shifts, sleep and crashes, and check that no training is lost.

    python -m benchmarks.endurance.week [--seeds A:B] [-j N] [--set KEY=VALUE ...]

Each seed of the scenario ``week`` runs twice: as it is, and with a keeper, a member that joined with ``--no-train``.
Every step leaves a mark in the weights. The finished model must have all marks, except those that a crash lost before
any merge or checkpoint, and no branch may arise with the keeper. The exit code is 1 otherwise.

Shifts are short, because CPU time grows with the time that nodes run. ``--set shifts.window_s=86400`` spreads them over
the whole day and makes them 2 to 7 hours long.
"""

import argparse
import os
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.endurance.campaign import seed_range
from gossamer.netsim.plan.registry import (
    load_scenario,
    parse_changes,
    scenario_as_toml,
    variant_of,
    with_changes,
)
from gossamer.netsim.plan.validation import check_scenario
from gossamer.netsim.results import SeedResult, header_for
from gossamer.netsim.run.campaign import Job, run_campaign

ALONE, KEEPER = "no-keeper", "keeper"


def problems_of(result: SeedResult) -> list[str]:
    problems = [f"{failure.checker}: {failure.what}" for failure in result.failures]
    if result.variant == KEEPER and result.summary.get("forks"):
        problems.append("a branch arose although the keeper was reachable")
    return problems


class Rows:
    """A campaign view that prints a line for each finished week."""

    def __init__(self, settings: Sequence[str]) -> None:
        self._options = [word for setting in settings for word in ("--set", setting)]

    def progress(self, job: Job, virtual_s: float) -> None:
        """Ignore progress within a week."""

    def finished(self, result: SeedResult) -> None:
        if problems := problems_of(result):
            replay = shlex.join([str(result.seed), "week", "--variant", result.variant, *self._options])
            outcome = f"FAILED, {'; '.join(problems)}    gossamer sim replay {replay}"
        else:
            outcome = (
                "{steps_marked:.0f} steps, {steps_unsaved:.0f} lost unsaved in crashes, all others in the model;"
                " {commits:.0f} merges, {forks:.0f} branches, {combinations:.0f} combinations"
            ).format_map(result.summary)
        print(f"seed {result.seed}, {result.variant}, {result.wall_s:.0f} s: {outcome}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--seeds", type=seed_range, default="0:5", metavar="A:B", help="seeds A to B, excluding B"
    )
    parser.add_argument(
        "-j", "--jobs", type=int, default=os.cpu_count() or 1, help="weeks to run in parallel"
    )
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change the scenario")
    arguments = parser.parse_args()
    scenario = with_changes(load_scenario("week"), parse_changes(arguments.set))
    check_scenario(scenario)
    print(
        f"Each day's shifts fall within {scenario.shifts.window_s} s. Timers have {scenario.timer_slack_s:g} s of slack"
        " during shifts, and the idle time between them is skipped."
    )
    jobs = [
        Job(scenario=variant_of(scenario, variant), seed=seed, variant=variant)
        for seed in arguments.seeds
        for variant in (ALONE, KEEPER)
    ]
    with tempfile.TemporaryDirectory() as folder:
        results = run_campaign(
            jobs,
            processes=arguments.jobs,
            header=header_for(scenario_as_toml(scenario)),
            out=Path(folder) / "results.jsonl",
            view=Rows(arguments.set),
        )
    passed = sum(not problems_of(result) for result in results)
    print(f"{passed} of {len(jobs)} runs passed")
    return int(passed < len(jobs))


if __name__ == "__main__":
    sys.exit(main())
