"""What a case observes of its swarm from a chosen moment on."""

from __future__ import annotations

import re
import statistics
from collections import Counter
from dataclasses import dataclass
from itertools import pairwise

import trio

from benchmarks.merge.stand_in import MBIT
from gossamer.netsim.world.world import SimMachine


@dataclass(frozen=True, slots=True)
class Merge:
    at_s: float
    contributors: list[SimMachine]


class Observations:
    def __init__(self, machines: list[SimMachine]) -> None:
        self._began_s = trio.current_time()
        self._traffic = {machine: machine.traffic for machine in machines}
        self.merges: list[Merge] = []
        """The merges of the founder's branch."""
        self.uplinks: list[float] = []
        """Samples of the founder's estimate of its uplink."""
        self.warnings: Counter[str] = Counter()
        self.problems: dict[str, str] = {}
        """The latest text of each kind of problem in the last member's status."""

    @property
    def elapsed_s(self) -> float:
        return trio.current_time() - self._began_s

    def note_problem(self, text: str) -> None:
        self.problems[re.sub(r"[\d.]+", "", text.partition(":")[0])] = text

    def sent(self, machine: SimMachine) -> int:
        return machine.traffic[0] - self._traffic[machine][0]

    def received(self, machine: SimMachine) -> int:
        return machine.traffic[1] - self._traffic[machine][1]

    def gb_per_day(self, machine: SimMachine) -> float:
        return (self.sent(machine) + self.received(machine)) / 1e9 * 86400 / self.elapsed_s

    def have_merged(self, *machines: SimMachine) -> bool:
        return any(set(machines) <= set(merge.contributors) for merge in self.merges)

    @property
    def longest_gap_s(self) -> float:
        times = [0.0, *(merge.at_s for merge in self.merges), self.elapsed_s]
        return max(later - earlier for earlier, later in pairwise(times))

    @property
    def uplink_mbit(self) -> float:
        """The median estimate, or 0 if there was none."""
        return statistics.median(self.uplinks or [0.0]) / MBIT
