"""Decides which sequences a member reads, so that members with the same data read disjoint parts of it. No I/O.

The sequences are dealt into at most ``STRIPES_MAX`` stripes. All members shuffle a stripe in the same way for each
epoch, so one number per stripe, its *position*, says what has been read. Members publish their positions and keep
the element-wise maximum. Each owns a range of stripes in proportion to its speed. When ownership changes, the new
owner continues from the stripe's position.

A member visits its stripes in a low-discrepancy order with a starting point of its own. Members that have not found
each other yet therefore rarely collide, and any range of stripes has about the same share left to read.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Protocol

import msgspec
import numpy as np
from blake3 import blake3
from msgspec import Meta
from numpy.typing import NDArray

from gossamer.training.data.batches.corpus import random_integers
from gossamer.training.data.read_report import log

Integers = NDArray[np.int64]

STRIPES_MAX = 128
POSITION_MAX = 2**53
LEAD_EPOCHS_MAX = 4
"""A peer's report can put a stripe at most this many epochs ahead of the least-read one."""
UNREPORTED_EPOCHS_MAX = 1
"""Limit on how much the others are assumed to have read since their last reports."""

EPOCHS_RATIO_MAX = 2.0
"""Every member may read its data this many times as often as the swarm reads all of its data."""

GOLDEN_RATIO = (5**0.5 - 1) / 2

Position = Annotated[int, Meta(ge=0, le=POSITION_MAX)]


class Sequences(Protocol):
    """A node's training data as numbered sequences (or labelled examples)."""

    def __len__(self) -> int: ...

    @property
    def tokens(self) -> int:
        """The tokens, bytes or examples in one epoch."""

    def digest(self) -> bytes:
        """Return a hash that is equal on two nodes if they have the same sequences in the same order."""


class ReadingState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a checkpoint stores about a reader."""

    digest: bytes
    positions: Annotated[list[Position], Meta(max_length=STRIPES_MAX)]
    read: Position
    rewinds: Position = 0
    """How often the reader has gone back. A state with more rewinds supersedes one that has read further."""
    within: tuple[Position, Position, Position] | None = None
    """In sharded data: a stripe, its position, and how many of the sequences at that position have been read."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A member that holds the same data."""

    peer: str
    sequences_per_s: float
    """0 if the member is not training."""
    silent_s: float = 0.0
    """The age of its last report."""


class SharedReader:
    """One member's reader of ``sequences``.

    ``take`` and ``restore`` run on the training worker, and the other methods on any thread. Each array has one
    writer, which replaces it instead of changing it.
    """

    def __init__(self, sequences: Sequences, *, run: bytes, peer: str) -> None:
        self.count = len(sequences)
        self.tokens = sequences.tokens
        self.digest = blake3(sequences.digest(), key=blake3(run).digest()).digest()
        """Identifies the data within this run only."""
        self.read = 0
        """The number of sequences that this member has read."""
        self.rewinds = 0
        self._peer = peer
        self._own_key = blake3(self.digest + peer.encode()).digest()
        self._sizes = stripe_sizes(self.count)
        self._stripes = np.arange(len(self._sizes))
        self._own_positions = self._reported = np.zeros_like(self._stripes)
        self._owned = self._stripes
        self._unreported = 0.0
        self._shuffled: tuple[int, Integers] = (-1, self._stripes)

    @property
    def positions(self) -> Integers:
        """For each stripe, the number of sequences that the group has read from it, over all epochs."""
        return np.maximum(self._own_positions, self._reported)

    def observe(self, positions: Sequence[int]) -> None:
        """Merge the positions that another holder reports. A report of the wrong length is ignored."""
        if len(positions) == len(self._stripes):
            merged = np.maximum(self.positions, positions)
            epoch = (merged // self._sizes).min()
            self._reported = np.minimum(merged, (epoch + LEAD_EPOCHS_MAX) * self._sizes)

    def divide(self, sequences_per_s: float, others: Sequence[Holder]) -> None:
        """Choose this member's stripes, given the speed that it last published."""
        unreported = sum(other.sequences_per_s * other.silent_s for other in others)
        self._unreported = min(unreported, UNREPORTED_EPOCHS_MAX * self.count)
        if not sequences_per_s:
            self._owned = self._stripes
            return
        before = sum(other.sequences_per_s for other in others if other.peer < self._peer)
        total = sequences_per_s + sum(other.sequences_per_s for other in others)
        middles = (np.cumsum(self._sizes) - self._sizes / 2) / self.count
        first, last = np.searchsorted(middles, [before / total, (before + sequences_per_s) / total])
        self._owned = self._stripes[first:last]

    def left_out(self) -> str:
        """Describe the unusable records that have been found while training."""
        return ""

    def prepare(self, count: int) -> bool:
        """Look ahead, and return whether the next ``count`` sequences can be taken without waiting."""
        return True

    def take(self, count: int) -> Integers:
        """Return the next ``count`` sequences, by the numbers that ``Task.batch_of`` takes."""
        owned = self._owned
        if len(owned):
            return self._take_from(owned, count)
        numbers = self._take_at_random(count)
        self.read += count
        return numbers

    def _take_at_random(self, count: int) -> Integers:
        """Sample without a stripe, as a member must that has a tiny share of the group's speed."""
        return (random_integers(self._own_key, self.read, count) % self.count).astype(np.int64)

    def _take_from(self, owned: Integers, count: int) -> Integers:
        positions, parts = self.positions, []
        while count:
            stripe = self._next_stripe(positions, owned)
            numbers, passed = self._take_stripe(stripe, int(positions[stripe]), count)
            parts.append(numbers)
            positions[stripe] += passed
            count -= len(numbers)
        self._own_positions = positions
        return np.concatenate(parts)

    def _take_stripe(self, stripe: int, position: int, count: int) -> tuple[Integers, int]:
        """Return up to ``count`` sequences, each as ``epoch * self.count + index``, and how far the position moves."""
        epoch, offset = divmod(position, int(self._sizes[stripe]))
        indices = self._shuffle(stripe, epoch)[offset : offset + count]
        self.read += len(indices)
        return epoch * self.count + indices, len(indices)

    def _next_stripe(self, positions: Integers, owned: Integers) -> int:
        """Return this member's least-read stripe, or the least-read of all if the others have fallen behind.

        Their reports are late, so they count as behind only if most of their backlog must really be unread.
        """
        epochs = positions // self._sizes
        backlog = np.maximum(epochs[owned].min() * self._sizes - positions, 0).sum(dtype=np.float64)
        stripes = self._stripes if backlog > 2 * self._unreported else owned
        epoch = int(epochs[stripes].min())
        stripes = self._preferred(stripes[epochs[stripes] == epoch], owned)
        start = int(random_integers(self._own_key, epoch, 1)[0]) / 2**64
        return int(stripes[np.argmin(self._ranks(stripes, start))])

    def _ranks(self, stripes: Integers, start: float) -> NDArray[np.float64]:
        """Return sort keys for the order of ``stripes``. ``start`` is between 0 and 1, and differs among members."""
        return np.asarray((stripes * GOLDEN_RATIO + start) % 1)

    def _preferred(self, stripes: Integers, owned: Integers) -> Integers:
        """Return those of the equally read ``stripes`` that should come first."""
        return stripes

    def _shuffle(self, stripe: int, epoch: int) -> Integers:
        number = epoch * len(self._stripes) + stripe
        if self._shuffled[0] != number:
            self._shuffled = number, shuffled_stripe(self.digest, self._sizes, stripe, epoch)
        return self._shuffled[1]

    def state(self) -> ReadingState:
        return ReadingState(
            self.digest, np.minimum(self.positions, POSITION_MAX).tolist(), self.read, self.rewinds
        )

    def resume(self, state: ReadingState) -> None:
        """Continue from a checkpoint's ``state``, which may belong to an earlier version of the data."""
        if state.digest != self.digest and any(state.positions):
            log.warning(
                "the data has changed, so it is read again from the start",
                why="the place in it cannot be carried over, and the run may end before all of it is read",
                fix="restore the earlier data, or add steps afterwards: gossamer train continue more.toml",
            )
        self.restore(state)

    def take_over(self, state: ReadingState) -> None:
        """Begin a continued run where the earlier one ended."""
        self.resume(msgspec.structs.replace(state, read=0))

    def restore(self, state: ReadingState) -> None:
        """Continue from ``state``, unless it belongs to other data or precedes a rewind."""
        if (
            state.digest != self.digest
            or len(state.positions) != len(self._stripes)
            or state.rewinds < self.rewinds
        ):
            return
        if state.rewinds > self.rewinds:
            self._reported = np.zeros_like(self._stripes)
        self._own_positions, self.read, self.rewinds = (
            np.array(state.positions, np.int64),
            state.read,
            state.rewinds,
        )

    def rewind(self, state: ReadingState | None) -> None:
        """Count everything since ``state``, or since the start, as unread."""
        if state is None or state.digest != self.digest:
            state = ReadingState(self.digest, [0] * len(self._stripes), 0)
        self.restore(msgspec.structs.replace(state, rewinds=self.rewinds + 1))

    def follow(self, state: ReadingState) -> None:
        """Take over what another reader of this same member has observed, and its rewinds."""
        if state.rewinds > self.rewinds:
            self.restore(state)
        self.observe(state.positions)


def stripe_sizes(count: int) -> Integers:
    stripes = min(STRIPES_MAX, count)
    return (count - np.arange(stripes) - 1) // stripes + 1


def shuffled_stripe(digest: bytes, sizes: Integers, stripe: int, epoch: int) -> Integers:
    """Return the indices of the sequences that are dealt into a stripe, in one epoch's order."""
    order = np.argsort(
        random_integers(digest, epoch * len(sizes) + stripe, int(sizes[stripe])), kind="stable"
    )
    return stripe + order * len(sizes)


def step_share_of(
    own: tuple[bytes, int],
    others: Sequence[tuple[bytes, int]],
    *,
    steps: int,
    batch: int,
    epochs_allowed: float,
) -> float:
    """Return the share of its ``steps`` that a member should train on, so that it does not memorize a small data set.

    ``own`` and ``others`` give each member's data digest and number of sequences. ``batch`` is the number of
    sequences per step. Whatever the others claim, the result allows ``epochs_allowed`` epochs.
    """
    digest, count = own
    per_holder = count / (1 + sum(other == digest for other, _ in others))
    per_member = sum(dict([*others, own]).values()) / (1 + len(others))
    # Copies of a sequence within one step do not change the gradient, so a step counts as one epoch at most.
    epochs = steps * min(1.0, batch / per_holder)
    return min(1.0, max(epochs_allowed / epochs, EPOCHS_RATIO_MAX * per_holder / per_member))
