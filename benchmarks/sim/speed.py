"""Measure the simulator's speed: deliveries per second, deliveries per round, and virtual time per real second.

Each measurement runs in its own process on one core, with real nodes, real wire bytes and all checkers. All
settings except ``digits`` use the analytic learner. Memory is the peak of that process.

Results vary threefold between machines, and also over time on one machine. So gossipy runs before each
measurement for calibration, and figures are reported twice: as measured, which the targets apply to, and
scaled to a machine on which gossipy reaches GOSSIPY_UPDATES_PER_S.
"""

import json
import resource
import sys
import time
from collections.abc import Mapping, Sequence

import trio

from benchmarks.harness import Figure, ratios

REPEATS = 3
EXCHANGING = {
    "name": "ideal",
    "exchange": {"every_steps": 10},
    "merge": {"wait_s_max": 20.0, "period_s": 30.0},
}
SETTINGS: Mapping[str, tuple[str, dict[str, object]]] = {
    "sixteen": ("ideal", {"nodes": 16, "duration_s": 3600.0, "machines.step_s": 1.0, "run": EXCHANGING}),
    "digits": ("digits", {}),
    "thousand": ("thousand", {}),
}
GOSSIPY_UPDATES_PER_S = 405.0
"""Measured on the machine for which the targets were set."""


async def measure() -> list[Figure]:
    sixteen, pace = await _run_calibrated("sixteen", REPEATS)
    digits, digits_pace = await _run_calibrated("digits", REPEATS)
    thousand, thousand_pace = await _run_calibrated("thousand", 1)
    messages = _all(sixteen, "messages_per_s")
    speedup = _all(sixteen, "speedup")
    updates = _all(digits, "updates_per_s")
    wall_s = _all(thousand, "wall_s")
    scaled = f"with gossipy at {GOSSIPY_UPDATES_PER_S:g}/s"
    return [
        Figure("netsim: messages delivered, 16 nodes", "/s", messages, at_least=3000),
        Figure(f"  {scaled}", "/s", ratios(messages, pace)),
        Figure("netsim: virtual / real time, 16 nodes for an hour", "x", speedup, at_least=100),
        Figure(f"  {scaled}", "x", ratios(speedup, pace)),
        Figure("netsim: deliveries per node and round", "", _all(sixteen, "per_node_round"), at_most=80),
        Figure("netsim: node-updates, 64 nodes on digits", "/s", updates, at_least=500),
        Figure(f"  {scaled}", "/s", ratios(updates, digits_pace)),
        Figure("netsim: 1,000 nodes for 20 rounds", "s", wall_s, at_most=600),
        Figure(f"  {scaled}", "s", (wall_s[0] * thousand_pace[0],)),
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


async def _run_calibrated(name: str, repeats: int) -> tuple[list[dict[str, float]], list[float]]:
    """Run a setting ``repeats`` times. Return the figures and the machine's relative speed before each run."""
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
    """Run one of SETTINGS in this process. Raises AssertionError if a checker fails."""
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
        digits()  # Keep the slow scikit-learn import out of the timing, as for gossipy.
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
