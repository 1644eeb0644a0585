"""Hundreds of hours in the life of small swarms in which anything may go wrong: does every one of them come through?

    python -m benchmarks.campaign [--seeds A:B] [-j N] [--kept FILE]

Each seed of the scenario ``swarm-test`` draws its faults for eight nodes and an hour, in virtual time; all checkers
look on, and in the end a healthy core must agree. A seed takes a core from half a minute to two, so all 500 take hours.
How each has ended is kept in docs/campaign/outcomes.jsonl, under the scenario and the code that it is of: a run that
was stopped goes on where it was. A process that was killed, by a lack of memory perhaps, says nothing of its seed,
which is run again the next time. Exit code 1 where a seed failed or is missing; what to type to see it is printed.

Relies on: ``netsim.campaign`` for the processes, ``benchmarks.kept`` for the rows.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from blake3 import blake3

from benchmarks.kept import KeptRow, KeptRows, code_digest
from gossamer.netsim.campaign import Job, run_campaign
from gossamer.netsim.registry import load_scenario, scenario_as_toml
from gossamer.netsim.results import SeedResult, header_for
from gossamer.netsim.scenario import Scenario

SCENARIO = "swarm-test"
SEEDS = "0:500"
KEPT = Path("docs/campaign/outcomes.jsonl")


class Outcome(KeptRow, frozen=True, kw_only=True):
    """How a seed ended."""

    seed: int
    verdict: Literal["passed", "failed"]
    failures: list[str]
    trace: str
    """The hash of all that happened, hex: equal wherever the same code runs this seed."""
    wall_s: float


class Keeper:
    """Keeps every seed as soon as it has ended, and says so on stderr. Implements netsim.campaign.View."""

    def __init__(self, kept: KeptRows[Outcome], keys: dict[int, str]) -> None:
        self._kept = kept
        self._keys = keys
        self._left = len(keys)

    def progress(self, job: Job, virtual_s: float) -> None:
        """Too small a step to tell of."""

    def finished(self, result: SeedResult) -> None:
        """A seed has ended."""
        failures = [f"{failure.checker}: {failure.what}" for failure in result.failures]
        if all(failure.checker != "process" for failure in result.failures):
            self._kept.add(
                Outcome(
                    key=self._keys[result.seed],
                    seed=result.seed,
                    verdict=result.verdict,
                    failures=failures,
                    trace=result.trace,
                    wall_s=result.wall_s,
                )
            )
        self._left -= 1
        told = f"seed {result.seed} {result.verdict} in {result.wall_s:.0f} s, {self._left} to go"
        print(" | ".join([told, *failures]), file=sys.stderr, flush=True)


def keys_of(scenario: Scenario, seeds: Iterable[int]) -> dict[int, str]:
    """Under what the outcomes of ``seeds`` are kept."""
    world = blake3(code_digest("gossamer.netsim.runner") + scenario_as_toml(scenario).encode()).hexdigest()
    return {seed: f"{world}/{seed}" for seed in seeds}


def seed_range(text: str) -> range:
    """``A:B`` as on the command line. Raises ValueError."""
    first, end = map(int, text.split(":"))
    return range(first, end)


def main() -> int:
    """Run the seeds that are missing and sum all of them up."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--seeds", type=seed_range, default=SEEDS, metavar="A:B", help="from A up to B, without B"
    )
    parser.add_argument("-j", "--jobs", type=int, default=os.cpu_count() or 1, help="seeds at a time")
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args()
    scenario = load_scenario(SCENARIO)
    keys = keys_of(scenario, arguments.seeds)
    kept = KeptRows(arguments.kept, Outcome)
    missing = {seed: key for seed, key in keys.items() if kept.get(key) is None}
    if missing:
        with tempfile.TemporaryDirectory() as folder:
            run_campaign(
                [Job(scenario=scenario, seed=seed) for seed in missing],
                processes=arguments.jobs,
                header=header_for(scenario_as_toml(scenario)),
                out=Path(folder) / "results.jsonl",
                view=Keeper(kept, missing),
            )
    outcomes = [outcome for key in keys.values() if (outcome := kept.get(key)) is not None]
    failed = [outcome for outcome in outcomes if outcome.verdict == "failed"]
    hours = scenario.duration_s * len(outcomes) / 3600
    print(
        f"{len(outcomes) - len(failed)} of {len(keys)} seeds passed: {scenario.nodes} nodes, {hours:,.0f} hours"
    )
    for outcome in failed:
        print(f"gossamer sim replay {outcome.seed} {SCENARIO}    {'; '.join(outcome.failures)}")
    if lost := len(keys) - len(outcomes):
        print(f"{lost} ended with their process: the same command runs them again")
    return 1 if failed or lost else 0


if __name__ == "__main__":
    sys.exit(main())
