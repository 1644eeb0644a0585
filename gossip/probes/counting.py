"""Which of the batches that are held count: a pure function of what is held, whatever came first.

* **Clocks.** A batch counts once those before it do and as many records are applied, less ``reach``, as its clock says.
  More records never make a batch stop counting, so there is one greatest set of batches that count, whatever the order.
* **Openings.** The logs that one author opened, by incarnation, count from the moment that enough records are
  applied, less ``reach``: opening logs without end buys no room.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence

from gossamer.gossip.probes.batches import Batch, LogRules
from gossamer.gossip.probes.log import Log
from gossamer.p2p.transport import PeerId


class Counting:
    """What counts of ``logs``, by name, and of what each author has ``opened``. Both are the caller's to change."""

    def __init__(
        self, logs: Mapping[bytes, Log], opened: Mapping[PeerId, Sequence[Log]], rules: LogRules
    ) -> None:
        self._logs = logs
        self._opened = opened
        self._rules = rules
        self.records = 0
        """That count."""
        self._waiting: list[tuple[int, bytes]] = []
        """A heap of (records that must be applied, log): the first batch of each log that does not count yet."""
        self._come: dict[bytes, Batch] = {}
        self._gone: dict[bytes, Batch] = {}

    def _rank(self, log: Log) -> int:
        """How many logs its author opened before it."""
        return sum(other.incarnation < log.incarnation for other in self._opened[log.author])

    def _need(self, log: Log, rank: int, number: int) -> int:
        """How many records must be applied before batch ``number`` of ``log`` counts."""
        return max(log.batch(number).clock, rank * self._rules.opening_cost) - self._rules.reach

    def wait(self, log: Log, rank: int | None = None) -> None:
        """The next batch of ``log`` counts once it is its turn. ``rank``: how many its author opened before it."""
        rank = self._rank(log) if rank is None else rank
        heapq.heappush(self._waiting, (self._need(log, rank, log.counting), log.name))

    def go_on(self) -> None:
        """Let every batch count whose turn it is, now that something was added."""
        while self._waiting and self._waiting[0][0] <= self.records:
            log = self._logs[heapq.heappop(self._waiting)[1]]
            self.count(log, log.counting + 1)
            if log.counting < log.length:
                self.wait(log)

    def count(self, log: Log, number: int) -> None:
        """Let the first ``number`` batches of ``log`` count, and no more."""
        for batch in log.between(number, log.counting):
            self.records -= len(batch.records)
            if self._come.pop(batch.name, None) is None:
                self._gone[batch.name] = batch
        for batch in log.between(log.counting, number):
            self.records += len(batch.records)
            if self._gone.pop(batch.name, None) is None:
                self._come[batch.name] = batch
        log.counting = number

    def again(self) -> None:
        """Work out anew what counts beyond what is final, after something was taken away."""
        counting = {log.name: log.final for log in self._logs.values()}
        ranks = {
            log.name: rank
            for opened in self._opened.values()
            for rank, log in enumerate(sorted(opened, key=lambda log: log.incarnation))
        }
        records = sum(log.end(log.final) for log in self._logs.values())
        waiting = [
            (self._need(log, ranks[log.name], log.final), log.name)
            for log in self._logs.values()
            if log.length > log.final
        ]
        heapq.heapify(waiting)
        while waiting and waiting[0][0] <= records:
            log = self._logs[heapq.heappop(waiting)[1]]
            records += len(log.batch(counting[log.name]).records)
            counting[log.name] += 1
            if counting[log.name] < log.length:
                heapq.heappush(waiting, (self._need(log, ranks[log.name], counting[log.name]), log.name))
        for log in self._logs.values():
            self.count(log, counting[log.name])
        self._waiting = waiting

    def forget_dropped(self) -> None:
        """Wait no longer for logs that are held no more."""
        self._waiting = [(need, name) for need, name in self._waiting if name in self._logs]
        heapq.heapify(self._waiting)

    def take_changes(self) -> tuple[list[Batch], list[Batch]]:
        """The batches that came to count since the last call, and those that no longer do."""
        come, gone = list(self._come.values()), list(self._gone.values())
        self._come.clear()
        self._gone.clear()
        return come, gone
