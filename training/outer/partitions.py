"""Divides a model into partitions, so that several members share the work of averaging a merge.

Fragments follow layer boundaries and are the unit of exchanges. Partitions only need similar sizes, because
averaging is element-wise. They may split a tensor. A *shard* is a run of consecutive partitions that are merged
together: the whole model, a fragment with ``outer.streaming``, or an equal part with ``outer.shards``.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from torch import Tensor

from gossamer.common.size_policy import UNSCALED, Scale, SizePolicy
from gossamer.training.layout import ParameterLayout, TensorSpan

PARTITIONS_MAX = 8
"""The most members that sum in parallel. Each partition adds one reference per contributor to the merge record."""
PARTITIONS_STREAMED_MAX = 48
"""Limit across streamed fragments. The first and last merges cover all partitions, and a message
that lists them for 1,000 contributors must fit in ``merge_frame_bytes_max``.
"""
SHARD_PARTITIONS_MAX = 32
"""With ``outer.shards``, every member of a full swarm can own a part of each merge."""
PARTITIONS_SHARDED_MAX = 128
"""Limit across those shards, because every record lists all partitions."""
SHARD_PARTITION_VALUES = 1 << 21
"""Beyond PARTITIONS_MAX, a shard gets a partition for this many values. More would add more to the record than they
take off an owner's uplink.
"""
PARTITION_VALUES_MIN = 1 << 14
"""A smaller partition is not worth a separate request."""
_ALIGNMENT = 4096
"""Partition alignment, a multiple of every codec's block size. Only a fragment's last partition is unaligned."""
_SCALED_ALIGNMENT = 256
"""A small learner that stands in for a large model needs a finer alignment to get partitions of similar sizes."""
_SCALED_VALUES_MIN = 1024
"""It gets the further partitions of a large shard only if each has enough values for robust aggregation."""
STATE_VALUES_MAX = 1 << 27
"""The largest partition whose global weights and momentum together fit in 1 GiB."""


@dataclass(frozen=True, slots=True)
class Partitions:
    """The partitions of a layout. Partition p covers ``bounds[p]`` to ``bounds[p + 1]`` of the flat vector."""

    bounds: tuple[int, ...]
    shards: tuple[tuple[int, ...], ...]
    """The partition indices of each shard."""
    _spans: tuple[tuple[TensorSpan, ...], ...]

    @classmethod
    def of(
        cls,
        layout: ParameterLayout,
        *,
        streaming: bool,
        shards: int = 1,
        states: bool = False,
        large_max: int = PARTITIONS_MAX,
        scale: Scale = UNSCALED,
    ) -> Partitions:
        """Partition ``layout``. Each shard gets enough partitions to share the work, and buffers get their own.

        With ``states``, merge results hold both global weights and momentum, which limits the partition size.
        A large model gets up to ``large_max`` partitions. ``scale`` gives a simulated learner as many partitions
        as its model.
        """
        is_fine = SizePolicy.of(layout.total, scale).has_fine_partitions
        total_max = large_max if is_fine else PARTITIONS_MAX
        sections = list(layout.bounds[:-1] if layout.has_buffers else layout.bounds)
        if shards > 1:
            sections = [0, *_even_ends(0, sections[-1], min(shards, sections[-1]), scale)]
            count_max = _partitions_per_shard(layout.total, shards, scale)
        elif layout.has_buffers:
            count_max = total_max - 1
        elif streaming:
            count_max = min(PARTITIONS_MAX, PARTITIONS_STREAMED_MAX // layout.fragments)
        else:
            count_max = total_max // layout.fragments
        bounds = [0]
        for stop in sections[1:]:
            bounds += _partition_ends(bounds[-1], stop, count_max, scale, states=states)
        if layout.has_buffers:
            bounds += _partition_ends(bounds[-1], layout.total, 1, scale, states=states)
        starts = sections[:-1] if streaming or shards > 1 else [0]
        firsts = [*map(bounds.index, starts), len(bounds) - 1]
        by_shard = tuple(tuple(range(*ends)) for ends in pairwise(firsts))
        spans = tuple(_spans_within(layout, *ends) for ends in pairwise(bounds))
        return cls(tuple(bounds), by_shard, spans)

    def __len__(self) -> int:
        return len(self.bounds) - 1

    @property
    def sizes(self) -> list[int]:
        return [self.size(partition) for partition in range(len(self))]

    def size(self, partition: int) -> int:
        return self.bounds[partition + 1] - self.bounds[partition]

    def cut(self, values: Tensor, partition: int) -> Tensor:
        return values[self.slice_of(partition)]

    def slice_of(self, partition: int) -> slice:
        return slice(self.bounds[partition], self.bounds[partition + 1])

    def span_of(self, partitions: Sequence[int]) -> slice:
        """Return the range of consecutive ``partitions`` in the flat vector."""
        return slice(self.bounds[partitions[0]], self.bounds[partitions[-1] + 1])

    def holds_buffers(self, partition: int) -> bool:
        return self._spans[partition][-1].kind == "buffer"

    def spans(self, partition: int) -> tuple[TensorSpan, ...]:
        """Return the tensors, or parts of tensors, in the partition, flattened and relative to its start."""
        return self._spans[partition]


def _partitions_per_shard(values: int, shards: int, scale: Scale) -> int:
    by_size = min(scale.up(values) // SHARD_PARTITION_VALUES, values // _SCALED_VALUES_MIN) // shards
    return min(max(PARTITIONS_MAX, by_size), SHARD_PARTITIONS_MAX, PARTITIONS_SHARDED_MAX // shards)


def _partition_ends(start: int, stop: int, count_max: int, scale: Scale, *, states: bool) -> list[int]:
    values = scale.up(stop - start)
    count = max(1, min(values // PARTITION_VALUES_MIN, count_max))
    if states and values > STATE_VALUES_MAX:
        count = max(count, -(-values // (STATE_VALUES_MAX - _ALIGNMENT)))
    return _even_ends(start, stop, count, scale)


def _even_ends(start: int, stop: int, count: int, scale: Scale) -> list[int]:
    """Divide a range into ``count`` aligned parts of similar sizes, and return where each ends."""
    size = stop - start
    alignment = min(_SCALED_ALIGNMENT if scale.enlarges else _ALIGNMENT, size // count)
    return [*(start + size * part // count // alignment * alignment for part in range(1, count)), stop]


def _spans_within(layout: ParameterLayout, start: int, stop: int) -> tuple[TensorSpan, ...]:
    return tuple(
        replace(span, start=begin, stop=end, shape=(end - begin,))
        for span in layout.spans
        if (begin := max(span.start - start, 0)) < (end := min(span.stop, stop) - start)
    )
