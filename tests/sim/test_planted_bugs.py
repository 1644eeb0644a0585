"""Each planted bug is caught by the checker whose invariant it breaks, and the same seed passes without the bug."""

from dataclasses import dataclass
from functools import cache

import pytest

from gossamer.netsim.plan.registry import parse_scenario
from gossamer.netsim.results import Failure, SeedResult
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.scenario import Scenario
from tests.netsim.checked_world import caught, simulate
from tests.sim import departures, planted
from tests.sim.planted import Plant

SEEDS_MAX = 200
"""A bug must be caught within this many seeds. The bugs listed here need only a few."""

SMALL_WORLD = """
name = "planted"
nodes = 4
duration_s = {seconds}
merge_every_s = 15
[run]
name = "planted"
{run}
exchange = {{ every_steps = 4, fragments = 2 }}
merge.wait_s_max = 5.0
[machines]
step_s = 0.5
"""
LIARS = """
[[fault]]
kind = "attack"
attacker = "{name}"
at_s = 20
"""
POWER_CUTS = """
[random_faults]
kinds = ["power-cut"]
on = 1.0
per_hour = 200
for_s = [1, 10]
"""
CRASHES = """
[random_faults]
kinds = ["crash"]
on = 1.0
per_hour = 400
for_s = [1, 5]
"""
HALVES = """
[[fault]]
kind = "partition"
machines = [0, 1]
at_s = [20, 40]
for_s = 40
"""
STALLS = """
[network]
latency_s = 0.2
jitter_s = 0.1
[random_faults]
kinds = ["stall", "kill"]
on = 1.0
per_hour = 400
for_s = [4, 10]
"""
PLAIN = """
optimizer.kind = "adamw"
schedule.preset = "constant"
merge.robust = false
"""
BY_WEIGHTS = f"""{PLAIN}
init = "per-peer"
outer.kind = "none"
"""
BY_UPDATES = f"""{PLAIN}
outer = {{ rate = 0.7, momentum = 0.5, wire = "e3m0", variance_correction = false, scale_with_swarm = false }}
"""
KILLS = """
[learner]
dimension = 8192
marks = 1024
heterogeneity = 0.3
learning_rate = 1e-4
[random_faults]
kinds = ["kill"]
on = 1.0
per_hour = 300
for_s = [1, 5]
"""
SHARDS = "outer.shards = 4"
FAR_APART = """
[network]
latency_s = 0.2
"""
UNEQUAL = """slowness = [1, 10]
"""


@dataclass(frozen=True)
class Bug:
    """A planted bug, the checker that must catch it, and the scenario that exposes it."""

    plant: Plant
    checker: str
    world: str = ""
    seconds: int = 45
    """Virtual duration, long enough for one of the first seeds to expose the bug."""
    run: str = BY_WEIGHTS
    """Extra TOML for the run spec."""
    first_seed: int = 0
    """The first seed to try. Lower seeds do not expose the bug."""
    also: tuple[str, ...] = ()
    """Other checkers that must also catch the bug."""


BUGS = [
    Bug(planted.hash_check_skipped, "hashes", LIARS.format(name="rotten-shards")),
    Bug(planted.old_registers_accepted, "monotonic", LIARS.format(name="replays")),
    Bug(planted.state_not_synced, "monotonic"),
    Bug(planted.promise_not_synced, "agreement"),
    Bug(planted.results_not_synced, "agreement"),
    Bug(planted.nan_check_gone, "finite", LIARS.format(name="nan-fragments")),
    Bug(planted.merge_set_unsorted, "exact-average"),
    Bug(planted.duplicate_counted, "exact-average"),
    Bug(planted.weights_not_capped, "exact-average", UNEQUAL, seconds=60, first_seed=3),
    Bug(planted.duplicate_counted, "exact-updates", run=BY_UPDATES),
    Bug(planted.weights_not_capped, "exact-updates", UNEQUAL, seconds=60, run=BY_UPDATES, first_seed=3),
    Bug(planted.nothing_contributed, "exact-updates", run=BY_UPDATES),
    Bug(planted.residual_dropped, "exact-updates", run=BY_UPDATES, first_seed=2),
    Bug(planted.task_leaked, "bounded", seconds=140),
    Bug(planted.closed_stream_kept, "bounded"),
    Bug(planted.member_forgotten, "membership", seconds=110),
    Bug(planted.quorum_of_half, "agreement", HALVES, seconds=60, also=("departures",)),
    Bug(planted.promise_ignored, "agreement", STALLS),
    Bug(planted.acceptance_forgotten, "agreement", STALLS, first_seed=28),
    Bug(planted.contribution_subtracted_twice, "rebase"),
    Bug(planted.live_weights_left_behind, "rebase"),
    Bug(planted.resumption_disabled, "conservation", KILLS, seconds=90, run=SHARDS),
    Bug(planted.dead_contribution_counted_twice, "conservation", KILLS, seconds=90, run=SHARDS),
    Bug(planted.progress_dropped, "lost-work", FAR_APART, seconds=60, run=""),
    Bug(planted.member_never_planned, "lost-work", seconds=240, run=""),
    Bug(planted.old_checkpoints_deleted_first, "checkpoints", CRASHES, seconds=75, first_seed=3),
    Bug(planted.honest_peer_banned, "honest-not-banned", STALLS, seconds=90, first_seed=7),
]


def scenario_toml(bug: Bug) -> str:
    return SMALL_WORLD.format(seconds=bug.seconds, run=bug.run) + bug.world


@cache
def failures_without_a_bug(world: str, seed: int) -> list[Failure]:
    """Return the failures of an unmodified run. Cached, because several bugs share a scenario."""
    return run_quietly(parse_scenario(world), seed).failures


def run_quietly(scenario: Scenario, seed: int) -> SeedResult:
    return run_seed(scenario, seed, emit=lambda line: None)


@pytest.mark.parametrize(
    "bug", BUGS, ids=lambda bug: bug.plant.__name__ + "-by-updates" * (bug.run == BY_UPDATES)
)
def test_planted_bug_is_caught_by_its_checker(bug: Bug) -> None:
    scenario = parse_scenario(scenario_toml(bug))
    for seed in range(bug.first_seed, SEEDS_MAX):
        with bug.plant():
            result = run_quietly(scenario, seed)
        if result.verdict == "failed":
            break
    assert {failure.checker for failure in result.failures} == {bug.checker, *bug.also}
    assert failures_without_a_bug(scenario_toml(bug), seed) == []


DEPARTURE_BUGS = [
    (planted.departure_not_synced, departures.voter_is_called_while_it_stops, "before it was on disk"),
    (planted.votes_after_departing, departures.voter_is_called_while_it_stops, "after announcing"),
    (planted.departure_hides_a_vote, departures.voter_stops_before_the_commit_arrives, "with a vote"),
    (planted.departure_forgotten, departures.majority_returns_behind_a_partition, "after announcing"),
    (planted.return_unconfirmed, departures.majority_returns_behind_a_partition, "without a timeout"),
    (planted.lost_goodbye_assumed, departures.goodbye_is_lost_in_a_partition, "without a timeout"),
]


@cache
def failures_of_script(script) -> list[Failure]:
    return simulate(script, machines=3, spec=departures.SPEC)


@pytest.mark.parametrize(
    ("plant", "script", "what"), DEPARTURE_BUGS, ids=[bug[0].__name__ for bug in DEPARTURE_BUGS]
)
def test_planted_departure_bug_is_caught(plant, script, what) -> None:
    with plant():
        failures = simulate(script, machines=3, spec=departures.SPEC)
    assert caught(failures) == {"departures"}
    assert any(what in failure.what for failure in failures)
    assert failures_of_script(script) == []
