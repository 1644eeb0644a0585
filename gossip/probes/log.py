"""One probe log as a node holds it: a gapless chain of batches, and how many of them count."""

import struct
from dataclasses import dataclass, field

from gossamer.common.errors import MalformedMessage
from gossamer.gossip.probes.batches import ProbeBatch
from gossamer.gossip.probes.messages import HEAD_ROW_BYTES, LOG_NAME_BYTES, SettledLog
from gossamer.p2p.transport import PeerId

_ROW = struct.Struct(f">{LOG_NAME_BYTES}sQ32sB")


@dataclass(frozen=True, slots=True)
class LogHead:
    """The end of a log: one entry of a version vector."""

    log: bytes
    number: int
    """Number of batches."""
    name: bytes
    """Hash of the last batch."""
    forked: bool

    @property
    def row(self) -> bytes:
        """The wire encoding (see ``gossip.probes.messages.Heads``)."""
        return _ROW.pack(self.log, self.number, self.name, self.forked)


@dataclass(slots=True, eq=False)
class ProbeLog:
    """The held part of one log. Batch numbers start at the log's first batch, even if that was pruned."""

    name: bytes
    author: PeerId
    incarnation: int
    base: ProbeBatch | None = None
    """The last pruned batch, without its probes; None if nothing was pruned."""
    chain: list[ProbeBatch] = field(default_factory=list)
    counting: int = 0
    """Number of batches that count, including pruned ones."""
    final: int = 0
    """Number of batches that no fork can undo."""
    rivals: tuple[bytes, bytes] | None = None
    """The proof of a fork: two packed batches that both continue the chain."""
    exposed: bool = False
    """True if a fork below ``final`` was seen, so that its author is not reported again for every copy."""

    @property
    def start(self) -> int:
        """Number of pruned batches."""
        return 0 if self.base is None else self.base.number + 1

    @property
    def length(self) -> int:
        """Number of batches, including pruned ones."""
        return self.start + len(self.chain)

    def batch(self, number: int) -> ProbeBatch:
        """Return batch ``number``, which must be held or be the base."""
        if number < self.start:
            assert self.base is not None
            return self.base
        return self.chain[number - self.start]

    def end(self, number: int) -> int:
        """Return the number of probes in the first ``number`` batches."""
        return self.batch(number - 1).end if number else 0

    def between(self, first: int, number: int) -> list[ProbeBatch]:
        """Return the batches from ``first`` up to, but excluding, ``number``."""
        return self.chain[first - self.start : number - self.start]

    @property
    def head(self) -> LogHead:
        name = self.batch(self.length - 1).name if self.length else bytes(32)
        return LogHead(self.name, self.length, name, self.rivals is not None)

    def skeleton(self) -> list[bytes]:
        """Return batch hashes from the newest backwards at doubling distances, followed by the base's."""
        back = [0, *(1 << exponent for exponent in range(len(self.chain).bit_length()))]
        names = [self.chain[-1 - steps].name for steps in back if steps < len(self.chain)]
        return names if self.base is None else [*names, self.base.name]

    @property
    def settled(self) -> SettledLog:
        """The counted part of the log as a settlement entry."""
        last = self.batch(self.counting - 1)
        return SettledLog(
            author=self.author,
            incarnation=self.incarnation,
            number=self.counting,
            end=last.end,
            clock=last.clock,
            name=last.name,
        )

    def holds(self, entry: SettledLog) -> bool:
        """Return whether the last batch of ``entry`` is in this chain or is its base."""
        return self.start <= entry.number <= self.length and self.batch(entry.number - 1).name == entry.name

    def begin_after(self, entry: SettledLog) -> list[ProbeBatch]:
        """Prune the batches that ``entry`` covers. Return them and the previous base."""
        pruned = self.between(self.start, entry.number)
        if self.base is not None:
            pruned.append(self.base)
        del self.chain[: entry.number - self.start]
        self.base = ProbeBatch(
            name=entry.name,
            log=self.name,
            author=self.author,
            incarnation=self.incarnation,
            number=entry.number - 1,
            first=entry.end,
            clock=entry.clock,
            probes=b"",
            previous=None,
            packed=b"",
        )
        return pruned


def parse_rows(rows: bytes) -> list[LogHead]:
    """Decode a version vector. Raises MalformedMessage unless its rows are complete, valid and sorted."""
    if len(rows) % HEAD_ROW_BYTES:
        raise MalformedMessage(f"{len(rows)} bytes of rows are not a multiple of {HEAD_ROW_BYTES}")
    heads: list[LogHead] = []
    for log, number, name, flag in _ROW.iter_unpack(rows):
        if flag > 1 or (number == 0 and not flag) or (heads and heads[-1].log >= log):
            raise MalformedMessage("an invalid version vector")
        heads.append(LogHead(log, number, name, bool(flag)))
    return heads
