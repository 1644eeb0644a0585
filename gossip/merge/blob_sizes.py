"""The blob sizes of a run's merges, and which partitions each merge averages.

Members contribute either their *weights*, whose average is the result, or compressed *pseudo-gradients*,
whose average is the *update*. A node that holds the previous global weights applies the update to compute the
result, the next *state*. In a streaming run, most merges average only the partitions whose *turn* it is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from gossamer.gossip.merge.weighting import Weighting
from gossamer.gossip.messages import BlobRef


class Precision(IntEnum):
    """How finely a member encodes its pseudo-gradient. A merge with an unusually precise one is a *closing* merge."""

    USUAL = 0
    FINE = 1
    EXACT = 2


@dataclass(frozen=True, slots=True)
class MergeRules:
    """The merge parameters that all members of a run share."""

    shape: MergeShape
    replicas: int
    """Number of members that sum each partition."""
    period_s: float
    """Approximate time between merges. A member that is silent for a few periods is no longer waited for."""
    weighting: Weighting = field(default_factory=Weighting)


@dataclass(frozen=True, slots=True)
class RobustRules:
    """What the records of a run with ``merge.robust`` are checked against."""

    replicas: int = 1
    """Number of members that must sign the sum of each partition."""
    earns_vote: bool = False
    """True if newcomers must earn their weight and their place on the roster."""


@dataclass(frozen=True, slots=True)
class MergeShape:
    """Blob sizes in bytes, per partition. ``updates`` and ``states`` are empty if merges always average weights.

    ``shared_init`` is true if all members start from the same weights, so that even the first merge can use
    updates. ``turns`` lists the partitions of each streaming turn in ascending order, and is empty
    without streaming. ``points`` is the number of scheduled merge points. ``is_frequent`` is true if merges may
    be less than a second apart, so that windows counted in merges must be longer.
    """

    weights: tuple[int, ...]
    updates: tuple[int, ...] = ()
    states: tuple[int, ...] = ()
    shared_init: bool = False
    turns: tuple[tuple[int, ...], ...] = ()
    points: int = 0
    is_frequent: bool = False
    robust: RobustRules | None = None
    closing: tuple[tuple[int, ...], ...] = ()
    """Like ``updates``, for each precision above the usual one. Empty if the run has no closing merges."""

    @property
    def earns_vote(self) -> bool:
        return self.robust is not None and self.robust.earns_vote

    @property
    def checks_sums(self) -> bool:
        return self.robust is not None and self.robust.replicas > 1

    @property
    def partitions(self) -> int:
        return len(self.weights)

    def partitions_to_merge(self, before: int, point: int, *, height: int) -> tuple[int, ...]:
        """Return the partitions, ascending, that a record at ``point`` averages if its parent is at ``before``.

        Turns rotate by height, not by point: late merges pass several points at once and could keep skipping
        the same turns.
        """
        if height == 1 or not self.turns or point == before or point >= self.points:
            return tuple(range(self.partitions))
        return self.turns[height % len(self.turns)]

    def uses_updates(self, *, first: bool) -> bool:
        """Return whether a merge exchanges updates. ``first`` selects the first merge of the run."""
        return bool(self.updates) and (self.shared_init or not first)

    def updates_at(self, precision: Precision) -> tuple[int, ...]:
        return self.closing[precision - 1] if precision and self.closing else self.updates

    def are_inputs(self, refs: Sequence[BlobRef], moved: Sequence[int], *, first: bool) -> bool:
        """Return whether ``refs`` have the sizes of one member's contribution to the partitions ``moved``."""
        allowed = (self.updates, *self.closing) if self.uses_updates(first=first) else (self.weights,)
        return any([ref.size for ref in refs] == [sizes[p] for p in moved] for sizes in allowed)

    def update_size(self, partition: int, inputs: Iterable[BlobRef], *, first: bool) -> int | None:
        """Return the size of the sum of a partition's valid ``inputs``, or None if the merge exchanges weights.

        In a closing merge, it has the lowest of the precisions above the usual one.
        """
        if not self.uses_updates(first=first):
            return None
        usual = self.updates[partition]
        return min((ref.size for ref in inputs if ref.size > usual), default=usual)

    def are_results(self, refs: Sequence[BlobRef]) -> bool:
        """Return whether ``refs`` have the sizes of the results of some merge."""
        sizes = zip(self.weights, self.states or self.weights, strict=True)
        return len(refs) == self.partitions and all(
            ref.size in fit for ref, fit in zip(refs, sizes, strict=True)
        )

    def result_size(self, partition: int, *, first: bool) -> int:
        return self.states[partition] if self.uses_updates(first=first) else self.weights[partition]
