"""How fast the simulator is: deliveries per second, how many a round costs, and virtual against real time.

Each measurement is a process of its own, one core, checkers included: real nodes, real wire bytes, the analytic learner
but for the digits. Memory is the peak of that process.

Machines differ by a factor of three in this, and one differs from itself an hour later. So another simulator has its
turn before each measurement, and rates and times are told twice: as they were, which is what the bars are about, and as
they would be on a machine on which that one makes GOSSIPY_UPDATES_PER_S.
"""

from __future__ import annotations

import json
import resource
import sys
import time
from collections.abc import Mapping, Sequence

import trio

from benchmarks.harness import Figure, ratios

REPEATS = 3
SETTINGS: Mapping[str, tuple[str, dict[str, object]]] = {
    "sixteen": ("ideal", {"nodes": 16, "duration_s": 3600.0, "machines.step_s": 1.0}),
    "digits": ("digits", {}),
    "thousand": ("thousand", {}),
}
GOSSIPY_UPDATES_PER_S = 405.0
"""On the machine that the bars were set for."""


async def measure() -> list[Figure]:
    """The simulator's figures."""
    sixteen, pace = await _in_turn("sixteen", REPEATS)
    digits, digits_pace = await _in_turn("digits", REPEATS)
    thousand, thousand_pace = await _in_turn("thousand", 1)
    messages = _all(sixteen, "messages_per_s")
    speedup = _all(sixteen, "speedup")
    updates = _all(digits, "updates_per_s")
    wall_s = _all(thousand, "wall_s")
    there = f"with gossipy at {GOSSIPY_UPDATES_PER_S:g}/s"
    return [
        Figure("netsim: messages delivered, 16 nodes", "/s", messages, at_least=3000),
        Figure(f"  {there}", "/s", ratios(messages, pace)),
        Figure("netsim: virtual / real time, 16 nodes for an hour", "x", speedup, at_least=100),
        Figure(f"  {there}", "x", ratios(speedup, pace)),
        Figure("netsim: deliveries per node and round", "", _all(sixteen, "per_node_round"), at_most=80),
        Figure("netsim: node-updates, 64 nodes on digits", "/s", updates, at_least=500),
        Figure(f"  {there}", "/s", ratios(updates, digits_pace)),
        Figure("netsim: 1,000 nodes for 20 rounds", "s", wall_s, at_most=600),
        Figure(f"  {there}", "s", (wall_s[0] * thousand_pace[0],)),
        Figure(
            "netsim: deliveries per node and round, 1,000 nodes",
            "",
            _all(thousand, "per_node_round"),
            at_most=80,
        ),
        Figure("netsim: memory of 1,000 nodes", "GB", _all(thousand, "gigabytes"), at_most=4),
    ]


def _all(runs: Sequence[Mapping[str, float]], name: str) -> tuple[float, ...]:
    return tuple(run[name] for run in runs)


async def _in_turn(name: str, repeats: int) -> tuple[list[dict[str, float]], list[float]]:
    """One of SETTINGS so many times, and how quick the machine was before each, by gossipy's updates."""
    runs, paces = [], []
    for _ in range(repeats):
        gossipy = await _run("benchmarks.sim.digits_in_gossipy")
        paces.append(gossipy["updates_per_s"] / GOSSIPY_UPDATES_PER_S)
        runs.append(await _run("benchmarks.sim.speed", name))
    return runs, paces


async def _run(module: str, *arguments: str) -> dict[str, float]:
    ended = await trio.run_process([sys.executable, "-m", module, *arguments], capture_stdout=True)
    figures: dict[str, float] = json.loads(ended.stdout.splitlines()[-1])
    return figures


def simulate(name: str) -> dict[str, float]:
    """Run one of SETTINGS in this process. Raises AssertionError when its checkers found something."""
    from gossamer.netsim.learners.labelled_data import digits
    from gossamer.netsim.plan.registry import load_scenario, with_changes
    from gossamer.netsim.results import Sample
    from gossamer.netsim.run.runner import run_seed

    scenario_name, changes = SETTINGS[name]
    scenario = with_changes(load_scenario(scenario_name), changes)
    steps: list[int | None] = []

    def see(line: object) -> None:
        if isinstance(line, Sample):
            steps[:] = line.step

    if scenario.learner.dataset == "digits":
        digits()  # scikit-learn takes seconds to import, and gossipy's figure is without that, too.
    began_s = time.perf_counter()
    result = run_seed(scenario, 0, emit=see)
    wall_s = time.perf_counter() - began_s
    assert result.verdict == "passed", result.failures
    return {
        "wall_s": wall_s,
        "messages_per_s": result.summary["messages"] / wall_s,
        "per_node_round": result.summary["deliveries_per_node_round"],
        "speedup": result.virtual_s / wall_s,
        "updates_per_s": sum(step or 0 for step in steps) / wall_s,
        "gigabytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9,
    }


if __name__ == "__main__":
    print(json.dumps(simulate(sys.argv[1])))
