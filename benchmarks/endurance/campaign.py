"""Simulate many small swarms under random faults, and check that every swarm recovers.

    python -m benchmarks.endurance.campaign [--scenario NAME] [--seeds A:B] [-j N] [--kept FILE]

Each seed draws faults for a swarm. All checkers run, and at the end the healthy nodes must agree. The default scenario
has users' jobs and faults that never end, ``long-swarm-test`` two days of shifts and long partitions,
``adaptive-swarm-test`` fast merges and attackers, and ``swarm-test`` exchanges and plain merges.
A seed takes between 10 seconds and 2 minutes on one core.

Outcomes are stored in benchmarks/results/campaign.jsonl, keyed by the scenario, the seed and the outcome of
``probe``. An interrupted campaign therefore resumes, and a protocol change restarts it. A seed that failed, or
whose process was killed, is run again the next time. The exit code is 1 if a seed failed or is missing, or if too few
steps have reached the models. For each failed seed, the command to replay it is printed.
"""

import argparse
import math
import os
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Literal

from blake3 import blake3
from msgspec.structs import replace

from benchmarks.stored_results import ResultStore, StoredRow, probe_digest
from gossamer.netsim.plan.registry import load_scenario, scenario_as_toml
from gossamer.netsim.results import METRICS, Event, Sample, SeedResult, header_for
from gossamer.netsim.run.campaign import Job, run_campaign
from gossamer.netsim.scenario import (
    Attack,
    BitFlip,
    BlockPair,
    Break,
    Crash,
    DiskFull,
    DiskSlow,
    Finish,
    Kill,
    KillTrainer,
    LearnerSpec,
    Leave,
    MembersSpec,
    Partition,
    Pause,
    PowerCut,
    RandomFaultsSpec,
    RelayPair,
    Scenario,
    ShiftsSpec,
    Slow,
    SlowUplink,
    Stall,
    Suspend,
    Throttle,
)

SCENARIO, OTHER_SCENARIOS = "users-swarm-test", ("long-swarm-test", "adaptive-swarm-test", "swarm-test")
SEEDS = "400000:400100"
"""Each release takes a new range, because seeds that have prompted fixes say little about the remaining bugs."""
OUTCOMES_FILE = Path("benchmarks/results/campaign.jsonl")
LOSSES = ("steps_unsaved", "steps_dropped", "steps_rejected", "steps_late", "steps_interrupted")
COUNTS = ("forks", "combinations", "liveness_commits", "votes_earned", "steps_marked", *LOSSES)
HEALING = ("merge_wait_s", "heads_apart_s", "core_apart_s")
KEPT_MIN = {"friends": 0.9, "strangers": 0.9}
"""The share of all marked steps that the models must hold. The ``marks`` checker limits the losses of each run."""

PROBE_NODES, PROBE_S, PROBE_CALM_S = 4, 1500.0, 240.0
PROBE_MERGES = 20
PROBE_FAULTS = (
    Leave(at_s=70, for_s=80, machines=(0,)),
    Kill(at_s=170, for_s=40, machines=(1,)),
    # Half of the swarm stops, and later crashes, for longer than the others wait for a quorum.
    Leave(at_s=230, for_s=170, machines=(2, 3)),
    PowerCut(at_s=470, for_s=200, machines=(0, 1)),
    Crash(at_s=700, for_s=20, machines=(2,)),
    KillTrainer(at_s=750, for_s=20, machines=(3,)),
    BlockPair(at_s=420, for_s=30, machines=(0, 1)),
    RelayPair(at_s=720, for_s=30, machines=(0, 3)),
    SlowUplink(at_s=720, for_s=60, machines=(1,)),
    Partition(at_s=790, for_s=190),
    Stall(at_s=930, for_s=40, machines=(3,)),
    Suspend(at_s=980, for_s=50, machines=(0,)),
    Slow(at_s=1030, for_s=60, machines=(1,)),
    Throttle(at_s=1030, for_s=60, machines=(2,)),
    Break(at_s=1090, machines=(3,)),
    DiskFull(at_s=1100, for_s=70, machines=(0,)),
    DiskSlow(at_s=1100, for_s=70, machines=(1,)),
    BitFlip(at_s=1170, machines=(2,)),
    Kill(at_s=1180, for_s=1, machines=(2,)),
    Pause(at_s=20, for_s=30, machines=(1,)),
    Finish(at_s=1200, machines=(3,)),
    Attack(at_s=1130, for_s=120, attacker="nan-fragments"),
)
"""Every kind of fault that the campaign draws, at fixed times."""


class SeedOutcome(StoredRow, frozen=True, kw_only=True):
    """The stored result of one seed."""

    seed: int
    verdict: Literal["passed", "failed"]
    failures: list[str]
    trace: str
    """The hex hash of the event trace. Other CPUs or library versions may round differently, and so change it."""
    wall_s: float
    counts: dict[str, int] = {}  # noqa: RUF012 - msgspec copies it
    """Those of the ``COUNTS`` that are not 0."""
    among: str = ""
    """A key of ``KEPT_MIN``, if the seed has a job."""
    healing: dict[str, float] = {}  # noqa: RUF012 - msgspec copies it
    """Those of the ``HEALING`` times that the seed has measured."""

    @property
    def steps_lost(self) -> int:
        return sum(self.counts.get(name, 0) for name in LOSSES)


class OutcomeRecorder:
    """A campaign view that stores each seed's outcome as soon as it finishes, and reports it on stderr."""

    def __init__(self, stored: ResultStore[SeedOutcome], keys: dict[int, str]) -> None:
        self._stored = stored
        self._keys = keys
        self._left = len(keys)

    def progress(self, job: Job, virtual_s: float) -> None:
        """Ignore progress within a seed."""

    def finished(self, result: SeedResult) -> None:
        failures = [f"{failure.checker}: {failure.what}" for failure in result.failures]
        job = result.drawn.get("job")
        if all(failure.checker != "process" for failure in result.failures):
            self._stored.add(
                SeedOutcome(
                    key=self._keys[result.seed],
                    seed=result.seed,
                    verdict=result.verdict,
                    failures=failures,
                    trace=result.trace,
                    wall_s=result.wall_s,
                    among=("strangers" if job["public"] else "friends") if job else "",
                    counts={
                        name: int(count) for name in COUNTS if (count := result.summary.get(name, 0)) > 0
                    },
                    healing={
                        name: round(result.summary[name], 1) for name in HEALING if name in result.summary
                    },
                )
            )
        self._left -= 1
        summary = f"seed {result.seed} {result.verdict} in {result.wall_s:.0f} s, {self._left} to go"
        print(" | ".join([summary, *failures]), file=sys.stderr, flush=True)


def probe(scenario: Scenario) -> list[object]:
    """Return the event history of a small swarm under PROBE_FAULTS, for each set of merge rules in ``scenario``."""
    from gossamer.netsim.run.runner import run_seed  # It imports torch, which the parent process never needs.

    small = replace(
        scenario if scenario.merge_every_s else _stretched(scenario),
        nodes=PROBE_NODES,
        duration_s=PROBE_S,
        fault=PROBE_FAULTS,
        members=MembersSpec(),
        shifts=ShiftsSpec(),
        learner=LearnerSpec(),
        random_faults=RandomFaultsSpec(),
        liveness=replace(scenario.liveness, last_s=PROBE_CALM_S, reunion_s_max=0),
    )
    history: list[object] = []

    def record(line: Sample | Event | SeedResult) -> None:
        # Not the trace hash, which includes the wording of events.
        match line:
            case Sample():
                history.append((line.at_s, line.seen, line.step, line.height, line.bytes_sent))
            case Event():
                history.append((line.at_s, line.what, line.machines))
            case SeedResult():
                history.append((line.verdict, line.deliveries))

    for number, merge in enumerate(dict.fromkeys(scenario.merges)):
        choices = scenario.outers, scenario.inits
        outers, inits = ((each[number % len(each)],) if each else () for each in choices)
        run_seed(replace(small, outers=outers, inits=inits, merges=(merge,)), number, emit=record)
    for number, job in enumerate({job.public: job for job in reversed(scenario.jobs)}.values()):
        run_seed(replace(small, jobs=(job,)), number, emit=record)
    return history


def _stretched(scenario: Scenario) -> Scenario:
    """Return ``scenario`` with a run of few merges that lasts as long as the probe's faults."""
    run, steps = scenario.run, round((PROBE_S - PROBE_CALM_S) / scenario.machines.step_s)
    exchange = replace(run.exchange, every_steps=steps // PROBE_MERGES)
    return replace(
        scenario,
        run=replace(run, train=replace(run.train, steps=steps), exchange=exchange),
        machines=replace(scenario.machines, slowness=(1.0, 1.0)),
    )


def keys_of(scenario: Scenario, seeds: Iterable[int]) -> dict[int, str]:
    scenario = replace(scenario, about="")
    probed = replace(scenario, jobs=tuple(job for job in scenario.jobs if not job.change))
    world = blake3(probe_digest(probe, probed) + scenario_as_toml(scenario).encode()).hexdigest()
    return {seed: f"{world}/{seed}" for seed in seeds}


def seed_range(text: str) -> range:
    """Parse ``A:B``. Raises ValueError."""
    first, end = map(int, text.split(":"))
    return range(first, end)


def coverage(outcomes: Sequence[SeedOutcome]) -> Iterator[str]:
    """Yield lines on what the seeds have exercised, and on the steps that they lost for a legitimate cause."""
    seeds = {name: sum(name in outcome.counts for outcome in outcomes) for name in COUNTS}
    yield (
        f"{seeds['forks']} forked, {seeds['combinations']} combined branches,"
        f" and {seeds['liveness_commits']} were still merging after their faults"
    )
    if seeds["votes_earned"]:
        yield f"in {seeds['votes_earned']}, a newcomer earned a vote"
    for name in ("steps_marked", *LOSSES) if seeds["steps_marked"] else ():
        total = sum(outcome.counts.get(name, 0) for outcome in outcomes)
        yield f"{total:>9,} {METRICS[name]}, in {seeds[name]} seeds"


def healing_times(outcomes: Sequence[SeedOutcome]) -> Iterator[str]:
    """Yield the distribution over the seeds of each of the ``HEALING`` times."""
    for name in HEALING:
        if times_s := sorted(outcome.healing[name] for outcome in outcomes if name in outcome.healing):
            rare_s = times_s[math.ceil(0.9 * len(times_s)) - 1]
            yield (
                f"{METRICS[name]}: median {statistics.median(times_s):.0f} s, 90th percentile {rare_s:.0f} s,"
                f" longest {times_s[-1]:.0f} s, in {len(times_s)} seeds"
            )


def kept_shares(outcomes: Sequence[SeedOutcome]) -> dict[str, float]:
    """Return the share of the marked steps that is in the final models, whatever the cause of a loss."""
    shares = {}
    for among in KEPT_MIN:
        counts = sum((Counter(outcome.counts) for outcome in outcomes if outcome.among == among), Counter())
        if counts["steps_marked"]:
            shares[among] = 1 - sum(counts[name] for name in LOSSES) / counts["steps_marked"]
    return shares


def worst_runs(outcomes: Sequence[SeedOutcome]) -> Iterator[str]:
    """Yield a line on the run that has lost the largest share of its steps, for each kind of swarm."""
    for among in KEPT_MIN:
        runs = [each for each in outcomes if each.among == among and "steps_marked" in each.counts]
        if runs:
            worst = max(runs, key=lambda each: each.steps_lost / each.counts["steps_marked"])
            lost, marked = worst.steps_lost, worst.counts["steps_marked"]
            yield f"among {among}, seed {worst.seed} lost the most: {lost} of {marked} steps, or {lost / marked:.1%}"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--seeds", type=seed_range, default=SEEDS, metavar="A:B", help="seeds A to B, excluding B"
    )
    parser.add_argument(
        "-j", "--jobs", type=int, default=os.cpu_count() or 1, help="seeds to run in parallel"
    )
    parser.add_argument("--scenario", choices=(SCENARIO, *OTHER_SCENARIOS), default=SCENARIO)
    parser.add_argument("--kept", type=Path, default=OUTCOMES_FILE)
    arguments = parser.parse_args()
    scenario = load_scenario(arguments.scenario)
    keys = keys_of(scenario, arguments.seeds)
    stored = ResultStore(arguments.kept, SeedOutcome)
    missing = {
        seed: key for seed, key in keys.items() if (row := stored.get(key)) is None or row.verdict == "failed"
    }
    if missing:
        with tempfile.TemporaryDirectory() as folder:
            run_campaign(
                [Job(scenario=scenario, seed=seed) for seed in missing],
                processes=arguments.jobs,
                header=header_for(scenario_as_toml(scenario)),
                out=Path(folder) / "results.jsonl",
                view=OutcomeRecorder(stored, missing),
            )
    outcomes = [outcome for key in keys.values() if (outcome := stored.get(key)) is not None]
    failed = [outcome for outcome in outcomes if outcome.verdict == "failed"]
    print(f"{len(outcomes) - len(failed)} of {len(keys)} seeds passed, with up to {scenario.nodes} nodes")
    print(*coverage(outcomes), *healing_times(outcomes), *worst_runs(outcomes), sep="\n")
    shares = kept_shares(outcomes)
    for among, share in shares.items():
        print(
            f"among {among}, the models hold {share:.1%} of the steps; the minimum is {KEPT_MIN[among]:.0%}"
        )
    for outcome in failed:
        print(f"gossamer sim replay {outcome.seed} {scenario.name}    {'; '.join(outcome.failures)}")
    if lost := len(keys) - len(outcomes):
        print(f"{lost} interrupted by a killed process: repeat the command to run them again")
    return 1 if failed or lost or any(share < KEPT_MIN[among] for among, share in shares.items()) else 0


if __name__ == "__main__":
    sys.exit(main())
