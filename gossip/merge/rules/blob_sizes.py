"""The rules and blob sizes of a run's merges, and which partitions each merge averages.

Members contribute either their *weights*, whose average is the result, or compressed *pseudo-gradients*,
whose average is the *update*. A node that holds the previous global weights applies the update to compute the
result, the next *state*. Merges take turns among the *shards* of the model, and a *rotation* covers each once.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.gossip.messages import BlobRef


class Precision(IntEnum):
    """How finely a member encodes its pseudo-gradient. A merge with an unusually precise one is a *closing* merge."""

    USUAL = 0
    FINE = 1
    EXACT = 2


@dataclass(slots=True)
class KnownPlan:
    points: int = 0
    """The last merge point of the latest plan that this member knows of, or 0 before any change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeRules:
    """The part of a run's merge rules (``node.rules.merge_rules``) that the merge protocol reads."""

    replicas: int = 1
    """Number of members that sum each partition. In a robust run, all of them must sign the sum."""
    agreed_rotation: int = 1
    """The merges that count as one in the rules for records. It is 1 with ``outer.streaming``."""
    period_s: float = 60.0
    """Approximate time between merges. A member that is silent for a few periods is no longer waited for."""
    points: int = 0
    """Number of scheduled merge points in the first plan."""
    plan: KnownPlan = field(default_factory=KnownPlan, compare=False)
    """What this member acts on. Whether a record is valid depends only on the plan that it and its parent name."""
    shared_init: bool = False
    """True if all members start from the same weights, so that even the first merge can use updates."""
    adaptive: bool = False
    robust: bool = False
    distrusts_branches: bool = False
    """True if a rival branch may be forged, so that its weight is capped and its counts are checked."""
    adapts_momentum: bool = False
    """True if owners report the dispersion of their inputs."""
    stewards: tuple[str, ...] = ()
    """The stewards that the spec names. Without any, the members vote."""
    founder: str = ""
    first_run: bytes = b""
    """After a ``ChangePlan``, the run for which lasting decisions are signed."""
    weighting: Weighting = field(default_factory=Weighting)

    @property
    def last_point(self) -> int:
        return self.plan.points or self.points

    def is_last_point(self, point: int) -> bool:
        """Return whether no scheduled merge follows. In a custom schedule, training may still go on."""
        return 0 < self.last_point <= point

    @property
    def early_end_point(self) -> int:
        """The point of a final merge that the members or a steward have asked for, although planned work was left."""
        return self.last_point + 1

    @property
    def earns_vote(self) -> bool:
        """True if newcomers must earn their place on the roster along with their weight."""
        return self.weighting.earned

    @property
    def has_seeders(self) -> bool:
        """True if newcomers without a vote pass updates on to each other."""
        return self.earns_vote

    @property
    def checks_sums(self) -> bool:
        return self.robust and self.replicas > 1


@dataclass(frozen=True, slots=True)
class MergeShape:
    """Blob sizes in bytes, per partition. ``updates`` and ``states`` are empty if merges always average weights.

    ``shards`` lists the partitions of each shard in ascending order. By default, the whole model is one shard.
    """

    weights: tuple[int, ...]
    updates: tuple[int, ...] = ()
    states: tuple[int, ...] = ()
    shards: tuple[tuple[int, ...], ...] = ()
    closing: tuple[tuple[int, ...], ...] = ()
    """Like ``updates``, for each precision above the usual one. Empty if the run has no closing merges."""
    rules: MergeRules = field(default_factory=MergeRules)

    def __post_init__(self) -> None:
        if not self.shards:
            object.__setattr__(self, "shards", (tuple(range(self.partitions)),))

    @property
    def rotation(self) -> int:
        """The number of merges in which every partition is averaged once."""
        return len(self.shards)

    @property
    def merge_bytes(self) -> int:
        """The mean size of a contribution to an ordinary merge, and of its sums."""
        return sum(self.updates or self.weights) // self.rotation

    @property
    def is_frequent(self) -> bool:
        """True if updates may be less than a second apart, so that windows counted in merges must be longer."""
        return self.rules.adaptive and bool(self.updates)

    @property
    def has_handovers(self) -> bool:
        """True if a contribution can be prepared for later merges. With ``outer.streaming``, it cannot."""
        return self.is_frequent and self.rotation == self.rules.agreed_rotation

    @property
    def partitions(self) -> int:
        return len(self.weights)

    def partitions_to_merge(
        self, before: int, point: int, *, height: int, points: int = 0
    ) -> tuple[int, ...]:
        """Return the partitions, ascending, that a record at ``point`` averages if its parent is at ``before``.

        Shards rotate by height, not by point: late merges pass several points at once and could keep skipping
        the same shards. ``points`` is the last point, if the parent names a later plan.
        """
        if height == 1 or point <= before or point >= (points or self.rules.points):
            return tuple(range(self.partitions))
        return self.shard_at(height)

    def shard_at(self, height: int) -> tuple[int, ...]:
        return self.shards[height % self.rotation]

    def shards_in(self, moved: Sequence[int]) -> int:
        """Return the number of shards in a merge of ``moved``, which covers either one or all."""
        return self.rotation if len(moved) == self.partitions else 1

    def uses_updates(self, *, first: bool) -> bool:
        """Return whether a merge exchanges updates. ``first`` selects the first merge of the run."""
        return bool(self.updates) and (self.rules.shared_init or not first)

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
