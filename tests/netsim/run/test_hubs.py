"""Faults can pick the machines that have the most neighbours in the topology."""

from collections.abc import Sequence
from functools import cache

from gossamer.netsim.plan import draw
from gossamer.netsim.plan.registry import parse_scenario
from gossamer.netsim.results import Event, Sample, SeedResult
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.scenario import Scenario
from gossamer.netsim.world.topology import draw_topology


def scenario(topology: str, pick: str) -> Scenario:
    return parse_scenario(f"""
name = "hubs"
nodes = 16
duration_s = 0.02
topology = "{topology}"
arrivals.over_s = 0
[run]
name = "hubs"
[[fault]]
kind = "kill"
at_s = 0.01
count = 4
pick = "{pick}"
""")


@cache
def killed(topology: str, pick: str, seed: int) -> list[int]:
    lines: list[Sample | Event | SeedResult] = []
    assert run_seed(scenario(topology, pick), seed, emit=lines.append).verdict == "passed"
    return next(line.machines for line in lines if isinstance(line, Event) and line.what == "kill")


def degrees(topology: str, seed: int, machines: Sequence[int]) -> list[int]:
    graph = draw_topology(topology, 16, draw.generator(seed, "topology"))
    return sorted(len(graph.neighbours(machine)) for machine in machines)


def test_hubs_have_the_most_neighbours() -> None:
    for seed in range(3):
        hubs = killed("barabasi-albert:2", "hubs", seed)
        assert degrees("barabasi-albert:2", seed, hubs) == degrees("barabasi-albert:2", seed, range(16))[-4:]


def test_random_victims_are_not_the_hubs() -> None:
    drawn = [killed("barabasi-albert:2", "random", seed) for seed in range(3)]
    hubs = [killed("barabasi-albert:2", "hubs", seed) for seed in range(3)]
    assert drawn != hubs


def test_seed_breaks_ties_between_hubs() -> None:
    victims = [tuple(killed("ring", "hubs", seed)) for seed in range(3)]
    assert len(set(victims)) == 3
