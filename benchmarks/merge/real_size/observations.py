"""What a case observes of its swarm from a chosen moment on."""

import re
import statistics
from collections import Counter
from dataclasses import dataclass

import trio

from benchmarks.merge.stand_in import MBIT
from gossamer.netsim.world.world import SimMachine


@dataclass(frozen=True, slots=True)
class Merge:
    at_s: float
    contributors: list[SimMachine]
    shards: int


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

    def longest_rotation_s(self, shards: int) -> float:
        """Return the longest time for which a shard was not merged."""
        merged_s = [merge.at_s for merge in self.merges for _ in range(merge.shards)]
        starts_s = [0.0] * shards + merged_s
        ends_s = merged_s + [self.elapsed_s] * shards
        return max(end_s - start_s for start_s, end_s in zip(starts_s, ends_s, strict=True))

    @property
    def uplink_mbit(self) -> float:
        """The median estimate, or 0 if there was none."""
        return statistics.median(self.uplinks or [0.0]) / MBIT
