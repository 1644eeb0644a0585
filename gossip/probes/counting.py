"""Decides which held batches *count*, that is, are applied to the weights. Arrival order does not matter.

* **Clocks.** A batch counts once its predecessors do and the number of counted probes reaches its clock minus
  ``reach``. More probes never make a batch stop counting, so the resulting set is the same in any order.
* **Openings.** Each further log of an author, in order of incarnation, counts only once another
  ``opening_cost`` probes do, minus ``reach``. So an author cannot evade its share by opening new logs.
"""

import heapq
from collections.abc import Mapping, Sequence

from gossamer.gossip.probes.batches import LogRules, ProbeBatch
from gossamer.gossip.probes.log import ProbeLog
from gossamer.p2p.transport import PeerId


class BatchCounter:
    """Tracks the batches that count. The caller owns and updates ``logs`` (by name) and ``opened`` (by author)."""

    def __init__(
        self, logs: Mapping[bytes, ProbeLog], opened: Mapping[PeerId, Sequence[ProbeLog]], rules: LogRules
    ) -> None:
        self._logs = logs
        self._opened = opened
        self._rules = rules
        self.probes = 0
        """Number of probes that count."""
        self._waiting: list[tuple[int, bytes]] = []
        """A heap of (probes needed, log name) for the first uncounted batch of each log."""
        self._added: dict[bytes, ProbeBatch] = {}
        self._removed: dict[bytes, ProbeBatch] = {}

    def _threshold(self, log: ProbeLog, rank: int, number: int) -> int:
        """Return how many probes must count before batch ``number`` of ``log`` does."""
        return max(log.batch(number).clock, rank * self._rules.opening_cost) - self._rules.reach

    def wait(self, log: ProbeLog, rank: int | None = None) -> None:
        """Queue the next uncounted batch of ``log``. ``rank`` is the number of earlier logs by its author, if known."""
        if rank is None:
            rank = sum(other.incarnation < log.incarnation for other in self._opened[log.author])
        heapq.heappush(self._waiting, (self._threshold(log, rank, log.counting), log.name))

    def advance(self) -> None:
        """Count every queued batch whose threshold is reached."""
        while self._waiting and self._waiting[0][0] <= self.probes:
            log = self._logs[heapq.heappop(self._waiting)[1]]
            self.count(log, log.counting + 1)
            if log.counting < log.length:
                self.wait(log)

    def count(self, log: ProbeLog, number: int) -> None:
        """Make exactly the first ``number`` batches of ``log`` count."""
        for batch in log.between(number, log.counting):
            self.probes -= len(batch.probes)
            if self._added.pop(batch.name, None) is None:
                self._removed[batch.name] = batch
        for batch in log.between(log.counting, number):
            self.probes += len(batch.probes)
            if self._removed.pop(batch.name, None) is None:
                self._added[batch.name] = batch
        log.counting = number

    def recount(self) -> None:
        """Recompute what counts beyond the final batches, after something was removed."""
        counting = {log.name: log.final for log in self._logs.values()}
        ranks = {
            log.name: rank
            for opened in self._opened.values()
            for rank, log in enumerate(sorted(opened, key=lambda log: log.incarnation))
        }
        probes = sum(log.end(log.final) for log in self._logs.values())
        waiting = [
            (self._threshold(log, ranks[log.name], log.final), log.name)
            for log in self._logs.values()
            if log.length > log.final
        ]
        heapq.heapify(waiting)
        while waiting and waiting[0][0] <= probes:
            log = self._logs[heapq.heappop(waiting)[1]]
            probes += len(log.batch(counting[log.name]).probes)
            counting[log.name] += 1
            if counting[log.name] < log.length:
                heapq.heappush(waiting, (self._threshold(log, ranks[log.name], counting[log.name]), log.name))
        for log in self._logs.values():
            self.count(log, counting[log.name])
        self._waiting = waiting

    def forget_dropped(self) -> None:
        self._waiting = [(need, name) for need, name in self._waiting if name in self._logs]
        heapq.heapify(self._waiting)

    def take_changes(self) -> tuple[list[ProbeBatch], list[ProbeBatch]]:
        """Return the batches that began to count since the last call, and those that stopped counting."""
        added, removed = list(self._added.values()), list(self._removed.values())
        self._added, self._removed = {}, {}
        return added, removed
