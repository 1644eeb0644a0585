"""How many bytes a merge and a checkpoint write. Nodes and the planner use the same figures."""

from __future__ import annotations

from gossamer.common.size_policy import LARGE_STATE_BYTES, SizePolicy
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.training.outer.residuals import residual_writes

RECORD_BYTES = 32 << 10
"""A merge's promise, acceptance and record, in whole blocks and with the file system's own changes."""
WRITTEN_EVERY = 6
"""One in this many large merges is written in full, so a restart replays fewer updates than this."""
WRITTEN_EVERY_MAX = 32
"""Frequent merges are written in full once their updates add up to the size of a result, or after this many."""


def written_every(shape: MergeShape) -> int:
    """Return the number of merges from one full write of the results to the next."""
    if shape.is_frequent:
        return max(WRITTEN_EVERY, min(sum(shape.states) // sum(shape.updates), WRITTEN_EVERY_MAX))
    return WRITTEN_EVERY if sum(shape.states) >= LARGE_STATE_BYTES else 1


def merge_writes(shape: MergeShape, owners: int = 2) -> float:
    """Return the mean bytes that a member writes for a merge. They are the same for two or more ``owners``."""
    residuals = residual_writes(sum(shape.weights) // 4, owners) if shape.rules.replicas == 1 else 0.0
    in_turn = (sum(shape.updates) + residuals) / max(1, len(shape.turns))
    return RECORD_BYTES + in_turn + sum(shape.states or shape.weights) / written_every(shape)


def checkpoint_writes(file_bytes: int, weights_bytes: int) -> int:
    """Return what a checkpoint writes. The trainer first copies large weights into a mapped file."""
    return file_bytes + (weights_bytes if SizePolicy.of_weights(weights_bytes).copies_while_training else 0)


def best_merge_writes(weights_bytes: int) -> int:
    """Return what a new best merge writes. Large weights are first evaluated from a mapped file."""
    return weights_bytes * (2 if SizePolicy.of_weights(weights_bytes).spills_buffers else 1)
