"""The writer of a node's own probe log. Each batch is signed, made durable and pushed before the next is begun.

A node that is unsure where its log ended starts a new one, so an honest node never forks a log.
"""

import random

from gossamer.gossip.probes.archive import ProbeArchive
from gossamer.gossip.probes.batches import LogRules, log_name, make_batch
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.p2p.identity.keys import Signer


class ProbeAuthor:
    """Appends batches to this node's log. ``logs`` must already hold the batches that ``archive`` has loaded."""

    def __init__(
        self,
        *,
        run: bytes,
        signer: Signer,
        logs: ProbeLogs,
        archive: ProbeArchive,
        rules: LogRules,
        rng: random.Random,
    ) -> None:
        self._run = run
        self._signer = signer
        self._logs = logs
        self._archive = archive
        self._rules = rules
        self._rng = rng
        self._unsealed = bytearray()
        self._clock = 0
        self._begin(archive.incarnation)

    def _begin(self, incarnation: int | None) -> None:
        self._incarnation = incarnation if incarnation is not None else self._draw_incarnation()
        self.log = log_name(self._run, self._signer.peer, self._incarnation)
        self._expected_end = self._end()
        if incarnation is not None and self._expected_end != (self._archive.written, False):
            # The log is forked, or has lost batches that other peers may hold.
            self._begin(None)

    def _draw_incarnation(self) -> int:
        """Return a fresh incarnation number. Its high bits are the probe count, so that older logs sort first."""
        return min(self._logs.probes, 2**31 - 1) << 32 | self._rng.getrandbits(32)

    def _end(self) -> tuple[int, bool]:
        """Return the length of this node's log in ``logs``, and whether it is forked."""
        head = self._logs.head(self.log)
        return (0, False) if head is None else (head.number, head.forked)

    @property
    def has_conflict(self) -> bool:
        """True if the log does not end where this author left it: its key is used elsewhere, or data was lost."""
        return self._end() != self._expected_end

    @property
    def stranded(self) -> bool:
        """True if new batches would not count, because the log's clock includes probes that a fork has removed."""
        return self._logs.stranded(self.log)

    def start_new_log(self) -> None:
        """Start a new log, and discard the unsealed probes."""
        self._unsealed.clear()
        self._begin(None)

    @property
    def next(self) -> int:
        """The sequence number of the next probe."""
        last = self._logs.last(self.log)
        return (last.end if last is not None else 0) + len(self._unsealed)

    @property
    def clock(self) -> int:
        """The clock of the next probe: the number of probes that counted when its batch was begun."""
        if self._unsealed:
            return self._clock
        last = self._logs.last(self.log)
        return max(self._logs.probes, last.clock if last is not None else 0)

    @property
    def unsealed(self) -> int:
        return len(self._unsealed)

    @property
    def capacity(self) -> int:
        """How many probes may be added before the batch must be sealed, or the log must wait for other authors."""
        if not self._logs.takes_more(self.log, self._signer.peer):
            return 0
        return min(self._rules.probes_max - len(self._unsealed), self._rules.capacity(self.clock) - self.next)

    def add(self, probes: bytes, clock: int) -> None:
        """Add probes to the unsealed batch. They must fit the ``capacity`` that it had at ``clock``.

        The number of counted probes may have changed since then, but the batch keeps its clock.
        """
        assert not self._unsealed or clock == self._clock
        assert len(self._unsealed) + len(probes) <= self._rules.probes_max
        self._clock = clock
        self._unsealed += probes

    async def seal(self) -> bytes:
        """Sign the batch, make it durable and return it for pushing. If this raises OSError, it stays unsealed."""
        last, probes = self._logs.last(self.log), bytes(self._unsealed)
        packed = make_batch(self._run, self._signer, last, self._incarnation, self._clock, probes)
        await self._archive.store_own(self._incarnation, packed)
        self._unsealed.clear()
        self._expected_end = (self._expected_end[0] + 1, False)
        return packed
