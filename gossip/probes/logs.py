"""All probe logs that a node holds, and which of their batches count. It does no I/O and never touches weights.

A log is a gapless chain of batches. Which batches count depends only on what is held, never on the order of arrival:

* **Forks.** Two batches with the same predecessor prove that their author signed two histories. Every node that holds
  the proof ends the log before them and undoes what counted beyond. Batches below ``final`` no longer change.
* **Clocks** and **openings** determine when a batch begins to count: see ``gossip.probes.counting``.

Two nodes merge their logs by offering each other what they hold. That is commutative, associative and idempotent, so
the logs are a CRDT with a deterministic view (Shapiro et al., "Conflict-free replicated data types", SSS 2011).
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence

from blake3 import blake3

from gossamer.gossip.probes.batches import (
    BatchFault,
    InvalidBatch,
    LogRules,
    OfferOutcome,
    ProbeBatch,
    batch_hash,
    check_batch,
    log_name,
    parse_batch,
)
from gossamer.gossip.probes.counting import BatchCounter
from gossamer.gossip.probes.log import LogHead, ProbeLog
from gossamer.gossip.probes.messages import (
    BATCHES_PER_MESSAGE_MAX,
    LOGS_MAX,
    FirstBatch,
    SettledLog,
    Settlement,
)
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

WAITING_PER_LOG_MAX = 16
"""Limit on the uncounted batches held per log. Later ones are fetched once these count."""
OPENINGS_WAITING_MAX = 16
"""Limit on an author's logs without a counted batch. The earliest are retained, because they count first."""


class ProbeLogs:
    def __init__(self, *, run: bytes, signer: Signer, rules: LogRules) -> None:
        self._run = run
        self._signer = signer
        self._rules = rules
        self._clear()

    def _clear(self) -> None:
        self._logs: dict[bytes, ProbeLog] = {}
        self._batches: dict[bytes, ProbeBatch] = {}
        """Every held batch and every base, by hash."""
        self._opened: dict[PeerId, list[ProbeLog]] = {}
        self._counter = BatchCounter(self._logs, self._opened, self._rules)
        self._stale = False
        """True if the counted set must be recomputed. That is done lazily, once for any number of forks."""
        self._restoring = False
        """True during ``restore``, which suspends the limits on waiting batches and logs."""

    # --- adding batches -------------------------------------------------------------------------------------------

    def offer(self, packed: bytes) -> tuple[OfferOutcome, bytes]:
        """Try to add a batch. Return the outcome and the name of its log (empty if unknown). Raises InvalidBatch."""
        message = parse_batch(packed)
        held = self._batches.get(batch_hash(self._run, message))
        if held is not None:
            return OfferOutcome.KNOWN, held.log
        before = None
        if isinstance(message, FirstBatch):
            author = PeerId(message.author)
            log = self._logs.get(log_name(self._run, author, message.incarnation))
            if log is None:
                last = self._last_waiting(author)
                if last is not None and last.incarnation < message.incarnation:
                    return OfferOutcome.WAITING, b""
                if last is None and len(self._logs) >= LOGS_MAX:
                    return OfferOutcome.FULL, b""
        else:
            before = self._batches.get(message.previous)
            if before is None:
                return OfferOutcome.ORPHAN, b""
            log = self._logs[before.log]
        index = 0 if before is None else before.number + 1
        if log is not None and (index < log.start or (index < log.final and log.exposed)):
            return OfferOutcome.KNOWN, log.name
        if log is not None and index == log.length:
            if log.rivals is not None:
                return OfferOutcome.KNOWN, log.name
            if log.length - log.counting >= WAITING_PER_LOG_MAX and not self._restoring:
                return OfferOutcome.WAITING, log.name
        batch = check_batch(self._run, packed, message, before, self._rules, self._signer)
        if log is None:
            return OfferOutcome.DISPLACED if self._open(batch) else OfferOutcome.ACCEPTED, batch.log
        if index < log.length:
            if index >= log.final:
                self._cut(log, index, batch)
            else:
                log.exposed = True
            return OfferOutcome.FORK, log.name
        self._extend(log, batch)
        return OfferOutcome.ACCEPTED, batch.log

    def restore(self, packed: Iterable[bytes]) -> list[BatchFault]:
        """Add previously held batches in any order, and return the faults of the invalid ones.

        Batches that are read log by log wait for those of other logs, in greater numbers than ``offer``
        normally allows. So the counted set is computed only after all of them are added.
        """
        self._restoring = self._stale = True
        faults, remaining, before = [], list(packed), -1
        while len(remaining) != before:
            before, orphans = len(remaining), []
            for item in remaining:
                try:
                    if self.offer(item)[0] is OfferOutcome.ORPHAN:
                        orphans.append(item)
                except InvalidBatch as error:
                    faults.append(error.fault)
            remaining = orphans
        self._restoring = False
        self._refresh()
        return faults

    def _last_waiting(self, author: PeerId, count: int = OPENINGS_WAITING_MAX) -> ProbeLog | None:
        """Return the author's latest log without a counted batch, or None if it has fewer than ``count`` such logs."""
        waiting = [log for log in self._opened.get(author, ()) if not log.counting]
        if len(waiting) < count or self._restoring:
            return None
        return max(waiting, key=lambda log: log.incarnation)

    def _open(self, batch: ProbeBatch) -> bool:
        """Start a log with ``batch``, and return whether that evicted another log."""
        if (last := self._last_waiting(batch.author)) is not None:
            self._drop(last)
        log = self._add_log(batch.log, batch.author, batch.incarnation)
        log.chain.append(batch)
        self._batches[batch.name] = batch
        opened = self._opened[log.author]
        if log.incarnation < max(other.incarnation for other in opened):
            self._stale = True
        elif not self._stale:
            self._counter.wait(log, len(opened) - 1)
            self._counter.advance()
        return last is not None

    def _drop(self, log: ProbeLog) -> None:
        """Remove a log that has no counted batch."""
        for batch in log.chain:
            del self._batches[batch.name]
        self._opened[log.author].remove(log)
        del self._logs[log.name]
        self._stale = True

    def _add_log(self, name: bytes, author: PeerId, incarnation: int) -> ProbeLog:
        log = self._logs[name] = ProbeLog(name, author, incarnation)
        self._opened.setdefault(author, []).append(log)
        return log

    def _extend(self, log: ProbeLog, batch: ProbeBatch) -> None:
        log.chain.append(batch)
        self._batches[batch.name] = batch
        if not self._stale and log.counting == log.length - 1:
            self._counter.wait(log)
            self._counter.advance()

    def _cut(self, log: ProbeLog, index: int, rival: ProbeBatch) -> None:
        """End ``log`` before ``index``, where ``rival`` conflicts with the held batch."""
        log.rivals = log.batch(index).packed, rival.packed
        self._counter.count(log, min(log.counting, index))
        for batch in log.between(index, log.length):
            del self._batches[batch.name]
        del log.chain[index - log.start :]
        self._stale = True

    # --- which batches count --------------------------------------------------------------------------------------

    @property
    def probes(self) -> int:
        """Number of probes that count, which is the clock of this node's next batch."""
        self._refresh()
        return self._counter.probes

    def _refresh(self) -> None:
        if self._stale:
            self._recount()

    def _recount(self) -> None:
        self._counter.recount()
        for author in self._opened:
            while (last := self._last_waiting(author, OPENINGS_WAITING_MAX + 1)) is not None:
                self._drop(last)
        self._counter.forget_dropped()
        self._stale = False

    def take_changes(self) -> tuple[list[ProbeBatch], list[ProbeBatch]]:
        """Return the batches that began to count since the last call, and those that stopped counting."""
        self._refresh()
        return self._counter.take_changes()

    # --- settlements ----------------------------------------------------------------------------------------------

    def settlement(self) -> Settlement:
        """Return the settlement that covers exactly the batches that count now."""
        self._refresh()
        logs = sorted(self._logs.values(), key=lambda log: (log.author, log.incarnation))
        return Settlement(logs=[log.settled for log in logs if log.counting])

    def above(self, settlement: Settlement) -> list[ProbeBatch] | None:
        """Return the counted batches beyond ``settlement``, or None if it covers any that do not count here."""
        self._refresh()
        entries = self.named(settlement)
        for name, entry in entries.items():
            log = self._logs.get(name)
            if log is None or log.counting < entry.number or not log.holds(entry):
                return None
        batches = []
        for log in self._logs.values():
            settled = entries[log.name].number if log.name in entries else 0
            batches += log.between(max(log.start, settled), log.counting)
        return batches

    def settle(self, settlement: Settlement) -> bool:
        """Make exactly the batches in ``settlement`` final, replacing any previous settlement.

        Returns False and changes nothing if some of them are not held, or if batches beyond it were already pruned.
        """
        entries = self.named(settlement)
        if not all(name in self._logs and self._logs[name].holds(entry) for name, entry in entries.items()):
            return False
        if any(log.start and name not in entries for name, log in self._logs.items()):
            return False
        for name, log in self._logs.items():
            log.final = entries[name].number if name in entries else 0
            log.exposed = False
        self._recount()
        return True

    def begin_from(self, settlement: Settlement) -> None:
        """Reset to ``settlement``, and retain only the batches that continue it. ``take_changes`` reports them anew."""
        held = [batch.packed for log in self._logs.values() for batch in log.chain]
        held += [packed for log in self._logs.values() for packed in log.rivals or ()]
        self._clear()
        for name, entry in self.named(settlement).items():
            log = self._add_log(name, PeerId(entry.author), entry.incarnation)
            log.counting = log.final = entry.number
            self._begin_after(log, entry)
            self._counter.probes += entry.end
        self.restore(held)

    def prune(self, settlement: Settlement) -> bool:
        """Prune the batches that ``settlement`` covers. Return False and change nothing unless all are final."""
        entries = self.named(settlement)
        for name, entry in entries.items():
            if name not in self._logs or entry.number > self._logs[name].final:
                return False
        for name, entry in entries.items():
            if self._logs[name].start < entry.number:
                self._begin_after(self._logs[name], entry)
        return True

    def _begin_after(self, log: ProbeLog, entry: SettledLog) -> None:
        for batch in log.begin_after(entry):
            del self._batches[batch.name]
        assert log.base is not None
        self._batches[log.base.name] = log.base

    def named(self, settlement: Settlement) -> dict[bytes, SettledLog]:
        """Return the entries of ``settlement`` by log name."""
        return {
            log_name(self._run, PeerId(entry.author), entry.incarnation): entry for entry in settlement.logs
        }

    # --- queries --------------------------------------------------------------------------------------------------

    def heads(self) -> list[LogHead]:
        """Return the version vector, sorted by log name. Nodes with equal vectors hold and count the same batches."""
        self._refresh()
        return [log.head for _, log in sorted(self._logs.items())]

    def lacks(self, head: LogHead) -> bool:
        """Return whether a peer with this ``head`` holds something that this node does not."""
        held = self._logs.get(head.log)
        if held is None:
            return True
        if head.number < held.final:
            return False
        if head.forked and (held.rivals is None or head.number < held.length):
            return True
        if held.rivals is not None and head.number > held.length:
            # Batches after a fork never count. It is the peer that lacks the proof.
            return False
        return head.number > 0 and head.name not in self._batches

    def head(self, log: bytes) -> LogHead | None:
        held = self._logs.get(log)
        return None if held is None else held.head

    def proof(self, log: bytes) -> tuple[PeerId, tuple[bytes, ...]]:
        """Return the author of a log and the two batches that prove its fork, if there is one."""
        held = self._logs[log]
        return held.author, held.rivals or ()

    def last(self, log: bytes) -> ProbeBatch | None:
        held = self._logs.get(log)
        return held.batch(held.length - 1) if held is not None and held.length else None

    def describe(self, log: bytes) -> tuple[PeerId, int, int, int]:
        """Return the author, incarnation, counted probes and waiting probes of a held log."""
        self._refresh()
        held = self._logs[log]
        counting = held.end(held.counting)
        return held.author, held.incarnation, counting, held.end(held.length) - counting

    def takes_more(self, log: bytes, author: PeerId) -> bool:
        """Return whether the limits on waiting batches and logs allow another batch of ``log``."""
        self._refresh()
        held = self._logs.get(log)
        if held is None:
            return self._last_waiting(author) is None
        return held.length - held.counting < WAITING_PER_LOG_MAX

    def stranded(self, log: bytes) -> bool:
        """Return whether ``log`` waits for probes that a fork removed, and a new log would not have to wait."""
        held, probes = self._logs.get(log), self.probes
        if held is None or held.counting == held.length:
            return False
        new_log_cost = len(self._opened[held.author]) * self._rules.opening_cost
        return new_log_cost <= probes + self._rules.reach < held.batch(held.length - 1).clock

    @property
    def waiting(self) -> int:
        """Number of held probes that do not count yet."""
        self._refresh()
        return sum(log.end(log.length) - log.end(log.counting) for log in self._logs.values())

    def counting(self) -> Iterator[ProbeBatch]:
        self._refresh()
        for log in self._logs.values():
            yield from log.between(log.start, log.counting)

    def batches(self) -> Iterator[ProbeBatch]:
        """Yield every held batch, in order within each log."""
        for log in self._logs.values():
            yield from log.chain

    def after(self, log: bytes, names: Sequence[bytes], bytes_max: int) -> list[bytes]:
        """Return the packed batches of ``log`` after the newest one in ``names``, in order, up to ``bytes_max``.

        ``names`` are hashes of batches that the requester holds. If the log ends in a fork, the proof comes last.
        """
        held = self._logs.get(log)
        if held is None:
            return []
        common = max((self._batches[name].number for name in names if name in self._batches), default=-1)
        first = max(common + 1, held.start)
        packed = [
            batch.packed for batch in held.between(first, min(held.length, first + BATCHES_PER_MESSAGE_MAX))
        ]
        packed += held.rivals or ()
        sizes = itertools.accumulate(map(len, packed))
        fitting = [item for item, size in zip(packed, sizes, strict=True) if size <= bytes_max]
        return fitting[:BATCHES_PER_MESSAGE_MAX]

    def held(self, packed: bytes) -> ProbeBatch | None:
        """Return the held batch that ``packed`` encodes, if there is one."""
        try:
            return self._batches.get(batch_hash(self._run, parse_batch(packed)))
        except InvalidBatch:
            return None

    def skeleton(self, log: bytes) -> list[bytes]:
        """Return the hashes that a peer needs to find where its history of ``log`` diverges from this one."""
        return self._logs[log].skeleton() if log in self._logs else []

    def rows(self) -> bytes:
        """Return the wire encoding of the version vector (see ``gossip.probes.messages.Heads``)."""
        return b"".join(head.row for head in self.heads())

    def digest(self) -> bytes:
        return blake3(self.rows()).digest()
