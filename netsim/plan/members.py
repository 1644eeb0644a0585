"""Draws how many members a seed has, which of them join late, and which share a router. All functions are pure."""

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from gossamer.netsim.plan.shifts import Shift
from gossamer.netsim.scenario import Scenario

JOINING_SHARES = (0.15, 0.5)
"""Late members join in this part of the founder's first shift, because joining needs a member that is online."""


def draw_size(scenario: Scenario, rng: random.Random) -> int:
    """Large swarms are drawn less often, so that each size gets about the same CPU time."""
    fewest = min(scenario.members.fewest or scenario.nodes, scenario.nodes)
    sizes = range(fewest, scenario.nodes + 1)
    return rng.choices(sizes, weights=[1 / size for size in sizes])[0]


def draw_routers(scenario: Scenario, rng: random.Random) -> tuple[int, ...]:
    """Return each machine's router, named after the first machine behind it. A keeper may share the founder's."""
    routers = [0]
    for number in range(1, scenario.nodes):
        is_keeper = number >= scenario.nodes - scenario.keepers
        shared = 0 if is_keeper else rng.choice(routers)
        routers.append(shared if rng.random() < scenario.members.shared_router else number)
    return tuple(routers)


def draw_late_joins(
    scenario: Scenario, routers: Sequence[int], founder_until_s: float, rng: random.Random
) -> dict[int, float]:
    """Return when each late member starts. The machines behind the founder's router start with it."""
    return {
        number: rng.uniform(*JOINING_SHARES) * founder_until_s
        for number in range(1, scenario.nodes)
        if rng.random() < scenario.members.late and routers[number] != routers[0]
    }


def after_joining(shifts: Iterable[Shift], joins_s: Mapping[int, float], day_s: float) -> Iterator[Shift]:
    """Move each late member's first shift to when it joins."""
    for shift in shifts:
        if shift.start_s == 0 and (join_s := joins_s.get(shift.machine)):
            yield replace(shift, start_s=join_s, end_s=min(join_s + shift.end_s, day_s))
        else:
            yield shift
