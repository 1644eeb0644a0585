"""How many bytes a merge and a checkpoint write. Nodes and the planner use the same figures."""

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.common.size_policy import LARGE_STATE_BYTES, SizePolicy
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.training.outer.residuals import residual_writes

RECORD_BYTES = 32 << 10
"""A merge's promise, acceptance and record, in whole blocks and with the file system's own changes."""
WRITTEN_EVERY = 6
"""A large state is written in full once in this many rotations, so a restart replays fewer than that."""
WRITTEN_EVERY_MAX = 32
"""With frequent merges, it is written once the updates add up to its size, or after this many rotations."""


def written_every(shape: MergeShape) -> int:
    """Return the number of merges from one full write of the results to the next."""
    if shape.is_frequent:
        rotations = max(WRITTEN_EVERY, sum(shape.states) // sum(shape.updates))
    elif sum(shape.states) >= LARGE_STATE_BYTES:
        rotations = WRITTEN_EVERY
    else:
        return 1
    return min(rotations * shape.rotation, replayed_max(shape))


def replayed_max(shape: MergeShape) -> int:
    """Return the most merges that a restart replays. The chain must still have their records."""
    return min(WRITTEN_EVERY_MAX * shape.rotation, DEFAULT_LIMITS.merge_records_kept_max // 2)


def merge_writes(shape: MergeShape, owners: int = 2) -> float:
    """Return the mean bytes that a member writes for a merge. They are the same for two or more ``owners``."""
    residuals = residual_writes(sum(shape.weights) // 4, owners) if shape.rules.replicas == 1 else 0.0
    in_turn = (sum(shape.updates) + residuals) / shape.rotation
    return (
        RECORD_BYTES
        + in_turn
        + sum(shape.states or shape.weights) / max(shape.rotation, written_every(shape))
    )


def checkpoint_writes(file_bytes: int, weights_bytes: int) -> int:
    """Return what a checkpoint writes. The trainer first copies large weights into a mapped file."""
    return file_bytes + (weights_bytes if SizePolicy.of_weights(weights_bytes).copies_while_training else 0)


def best_merge_writes(weights_bytes: int) -> int:
    """Return what a new best merge writes. Large weights are first evaluated from a mapped file."""
    return weights_bytes * (2 if SizePolicy.of_weights(weights_bytes).spills_buffers else 1)
