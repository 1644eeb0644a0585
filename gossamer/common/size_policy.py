"""Every threshold at which a model or one of its blobs counts as large, and what a node then does differently.

The thresholds for partitions, owners and seeders are the same for all members of a run, so they must not change.
"""

from dataclasses import dataclass

SNAPSHOT_VALUES_MAX = 1 << 22
"""A model with more values is encoded straight from its live weights if possible, because a copy is too costly."""
FINE_PARTITIONS_VALUES_MIN = 1 << 24
"""A model this large has more partitions, because its sums take far longer to send than its records."""
PAUSED_COPY_VALUES_MAX = 1 << 25
"""Above this size, a copy of the weights or optimizer state can outlast a step, so steps do not wait for copies."""
IN_MEMORY_VALUES_MAX = 1 << 26
"""The residuals and evaluated weights of a model with more values do not all fit in the buffer pool."""
ROTATING_OWNERS_VALUES_MAX = 1 << 26
"""The partitions of a larger model keep their owners, so that a member needs residuals for only a few of them."""

LARGE_STATE_BYTES = 64 << 20
"""A state this large takes long to write, so most merges write only their updates."""
WRITE_AHEAD_BYTES_MIN = 1 << 20
"""Updates of this size are written while they are applied. Smaller ones are faster to write together on acceptance."""
SEEDED_BYTES_MIN = 1 << 20
"""Newcomers pass on updates of this size to each other. For a smaller one, the second hop costs more than it saves."""
COPIED_DOWNLOAD_BYTES_MAX = 64 << 20
"""A larger interrupted download keeps its whole buffer instead of a copy of its chunks, and resumes in place."""


@dataclass(frozen=True, slots=True)
class Scale:
    """In the simulator, a learner with ``learner_values`` stands in for a model with ``model_values``."""

    model_values: int
    learner_values: int

    def __post_init__(self) -> None:
        if not 0 < self.learner_values <= self.model_values:
            raise ValueError(f"{self.learner_values} values cannot stand in for {self.model_values}")

    @property
    def enlarges(self) -> bool:
        return self.model_values > self.learner_values

    def up(self, count: int) -> int:
        """Convert a number of the learner's values or bytes to the model's."""
        return -(-count * self.model_values // self.learner_values)

    def down(self, count: int) -> int:
        """Invert ``up`` exactly."""
        return count * self.learner_values // self.model_values


UNSCALED = Scale(1, 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class SizePolicy:
    """The decisions that follow from a model's number of trained ``values``."""

    values: int
    scale: Scale
    contributes_snapshots: bool
    has_fine_partitions: bool
    copies_while_training: bool
    spills_buffers: bool
    has_fixed_owners: bool

    @classmethod
    def of(cls, trained: int, scale: Scale = UNSCALED) -> SizePolicy:
        values = scale.up(trained)
        return cls(
            values=values,
            scale=scale,
            contributes_snapshots=values <= SNAPSHOT_VALUES_MAX,
            has_fine_partitions=values >= FINE_PARTITIONS_VALUES_MIN,
            copies_while_training=values > PAUSED_COPY_VALUES_MAX,
            spills_buffers=values > IN_MEMORY_VALUES_MAX,
            has_fixed_owners=values > ROTATING_OWNERS_VALUES_MAX,
        )

    @classmethod
    def of_weights(cls, fp32_bytes: int) -> SizePolicy:
        return cls.of(fp32_bytes // 4)
