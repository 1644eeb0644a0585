"""Creating, hashing and validating probe batches (docs/PROTOCOL.md, "Batches").

Validity is a pure function of a batch, its predecessor and the run, so a batch is valid at every honest node
or at none. A batch's *name* is its hash. Its *clock* is the number of probes that its author had applied.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from blake3 import blake3
from msgspec.structs import replace

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.probes.messages import (
    LOG_NAME_BYTES,
    PACKED_BATCH_BYTES_MAX,
    FirstBatch,
    FirstBatchClaim,
    NextBatch,
    NextBatchClaim,
)
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

PURPOSE = "gossamer/batch/1"


@dataclass(frozen=True, slots=True, kw_only=True)
class LogRules:
    """The limits on a log. They come from the run spec, so all members share them."""

    probes_max: int = 512
    allowance: int = 4096
    """Probes that a log may hold regardless of its clock."""
    share_percent: int = 100
    """Probes that a log may hold beyond the allowance, in percent of its clock."""
    reach: int = 1 << 16
    """How far a batch's clock may be ahead of the applied probes before the batch has to wait. A fork removes
    probes and leaves other authors' clocks ahead by that many, and honest batches should not wait for that.
    """
    opening_cost: int = 4096
    """An author's n-th log (from 0) counts once n times this many probes, minus ``reach``, are applied."""

    def capacity(self, clock: int) -> int:
        """Return how many probes a log may hold if its last batch has this clock."""
        return self.allowance + self.share_percent * clock // 100


@dataclass(frozen=True, slots=True)
class ProbeBatch:
    """A validated batch and its position in its log."""

    name: bytes
    """BLAKE3 of its claim, 32 bytes."""
    log: bytes
    """BLAKE3 of its author and incarnation in this run, 16 bytes."""
    author: PeerId
    incarnation: int
    number: int
    """Index in its log."""
    first: int
    """Sequence number of its first probe."""
    clock: int
    probes: bytes
    previous: bytes | None
    packed: bytes = field(repr=False)

    @property
    def end(self) -> int:
        """Number of probes in the log up to and including this batch."""
        return self.first + len(self.probes)


class BatchFault(StrEnum):
    MALFORMED = "malformed"
    SIGNATURE = "signature"
    OVERSIZED = "oversized"
    CLOCK_FELL = "clock-fell"
    FLOOD = "flood"


class OfferOutcome(StrEnum):
    """The outcome of offering a batch to the logs. An invalid batch raises InvalidBatch instead."""

    ACCEPTED = "accepted"
    DISPLACED = "displaced"
    """Accepted as the start of a log, which evicted a later log of the same author."""
    KNOWN = "known"
    """Already held, or past the point where its log ends."""
    FORK = "fork"
    """It proves that its log is forked."""
    ORPHAN = "orphan"
    """Its predecessor is missing and must be fetched first."""
    WAITING = "waiting"
    """Not stored, because too many batches of its log, or logs of its author, are waiting to count."""
    FULL = "full"


class InvalidBatch(Exception):
    """The batch is invalid at every honest node, so no honest peer forwards it."""

    def __init__(self, fault: BatchFault) -> None:
        super().__init__(fault.value)
        self.fault = fault


def log_name(run: bytes, author: PeerId, incarnation: int) -> bytes:
    """Return the identifier of a log, used in version vectors and to seed its probe directions."""
    payload = b"".join((run, incarnation.to_bytes(8, "little"), author.encode()))
    return blake3(payload, derive_key_context="gossamer one-byte logs 1").digest(length=LOG_NAME_BYTES)


def parse_batch(packed: bytes) -> FirstBatch | NextBatch:
    """Decode ``packed``, checking only its format. Raises InvalidBatch."""
    try:
        return decode(packed, FirstBatch | NextBatch, bytes_max=PACKED_BATCH_BYTES_MAX)  # type: ignore[arg-type]
    except MalformedMessage as error:
        raise InvalidBatch(BatchFault.MALFORMED) from error


def batch_hash(run: bytes, message: FirstBatch | NextBatch) -> bytes:
    return blake3(_claim(run, message)).digest()


def check_batch(
    run: bytes,
    packed: bytes,
    message: FirstBatch | NextBatch,
    before: ProbeBatch | None,
    rules: LogRules,
    signer: Signer,
) -> ProbeBatch:
    """Validate ``message`` as the successor of ``before`` (None for a FirstBatch). Raises InvalidBatch."""
    if isinstance(message, FirstBatch):
        author, incarnation, number, first = PeerId(message.author), message.incarnation, 0, 0
        previous, clock_before = None, 0
    else:
        assert before is not None
        assert before.name == message.previous
        author, incarnation, number, first = before.author, before.incarnation, before.number + 1, before.end
        previous, clock_before = before.name, before.clock
    if len(message.probes) > rules.probes_max:
        raise InvalidBatch(BatchFault.OVERSIZED)
    if message.clock < clock_before:
        raise InvalidBatch(BatchFault.CLOCK_FELL)
    if first + len(message.probes) > rules.capacity(message.clock):
        raise InvalidBatch(BatchFault.FLOOD)
    claim = _claim(run, message)
    if not signer.verify(author, PURPOSE, claim, message.signature):
        raise InvalidBatch(BatchFault.SIGNATURE)
    return ProbeBatch(
        name=blake3(claim).digest(),
        log=before.log if before else log_name(run, author, incarnation),
        author=author,
        incarnation=incarnation,
        number=number,
        first=first,
        clock=message.clock,
        probes=message.probes,
        previous=previous,
        packed=packed,
    )


def make_batch(
    run: bytes, signer: Signer, before: ProbeBatch | None, incarnation: int, clock: int, probes: bytes
) -> bytes:
    """Sign and encode the batch that follows ``before``, or the first batch of ``incarnation``."""
    unsigned: FirstBatch | NextBatch
    if before is None:
        unsigned = FirstBatch(
            author=signer.peer, incarnation=incarnation, clock=clock, probes=probes, signature=bytes(64)
        )
    else:
        unsigned = NextBatch(previous=before.name, clock=clock, probes=probes, signature=bytes(64))
    signature = signer.sign(PURPOSE, _claim(run, unsigned))
    return encode(replace(unsigned, signature=signature))


def _claim(run: bytes, message: FirstBatch | NextBatch) -> bytes:
    clock, probes = message.clock, message.probes
    if isinstance(message, NextBatch):
        return encode(NextBatchClaim(run=run, previous=message.previous, clock=clock, probes=probes))
    author, incarnation = message.author, message.incarnation
    return encode(
        FirstBatchClaim(run=run, author=author, incarnation=incarnation, clock=clock, probes=probes)
    )
