"""Partitions tile the model, have similar sizes, and know which tensors they contain."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.outer.partitions import (
    PARTITION_VALUES_MIN,
    PARTITIONS_MAX,
    PARTITIONS_STREAMED_MAX,
    Partitions,
)


def layout_of(sizes: list[int], fragments: int = 1) -> ParameterLayout:
    """Return a layout of tensors with these sizes, divided evenly among the fragments."""
    spans, start = [], 0
    for number, size in enumerate(sizes):
        spans.append(TensorSpan(f"t{number}", start, start + size, (size,), "weight"))
        start += size
    every = -(-len(sizes) // fragments)
    bounds = [spans[at].start for at in range(0, len(spans), every)]
    return ParameterLayout(tuple(spans), (*bounds, start))


@given(
    sizes=st.lists(st.integers(1, 1 << 18), min_size=1, max_size=12),
    fragments=st.integers(1, 4),
)
def test_partitions_tile_the_vector_and_spans_tile_the_partitions(sizes: list[int], fragments: int) -> None:
    layout = layout_of(sizes, min(fragments, len(sizes)))
    partitions = Partitions.of(layout, streaming=False)
    assert partitions.bounds[0] == 0
    assert partitions.bounds[-1] == layout.total
    assert set(layout.bounds) <= set(partitions.bounds), "no partition spans two fragments"
    assert layout.fragments <= len(partitions) <= max(PARTITIONS_MAX, layout.fragments)
    for partition in range(len(partitions)):
        edge = 0
        for span in partitions.spans(partition):
            assert span.start == edge < span.stop
            assert span.shape == (span.stop - span.start,)
            edge = span.stop
        assert edge == partitions.size(partition)


def test_large_model_is_split_evenly_and_small_model_is_not() -> None:
    sizes = Partitions.of(layout_of([10_000_000]), streaming=False).sizes
    assert len(sizes) == PARTITIONS_MAX
    assert max(sizes) - min(sizes) <= 2 * 4096
    assert len(Partitions.of(layout_of([2 * PARTITION_VALUES_MIN - 1]), streaming=False)) == 1


def test_state_of_a_partition_fits_in_a_blob() -> None:
    for size in (1 << 27, (1 << 28) - 5, 3 << 27):
        layout = layout_of([size] * 8, fragments=8)
        partitions = Partitions.of(layout, streaming=False, states=True)
        assert 8 * max(partitions.sizes) <= 1 << 30
        assert len(Partitions.of(layout, streaming=False)) == 8, "without momentum, their size has no limit"


def test_streaming_partitions_each_fragment_separately() -> None:
    layout = layout_of([1_000_000] * 4, fragments=2)
    assert Partitions.of(layout, streaming=False).shards == (tuple(range(PARTITIONS_MAX)),)
    partitions = Partitions.of(layout, streaming=True)
    assert [len(indices) for indices in partitions.shards] == [PARTITIONS_MAX] * 2
    assert [partition for indices in partitions.shards for partition in indices] == list(
        range(len(partitions))
    )
    assert partitions.bounds[partitions.shards[1][0]] == layout.bounds[1]
    many = Partitions.of(layout_of([1_000_000] * 24, fragments=24), streaming=True)
    assert len(many) == PARTITIONS_STREAMED_MAX


@pytest.mark.parametrize("fragments", [1, 3])
def test_partitions_concatenate_to_the_whole_vector(fragments: int) -> None:
    layout = layout_of([100_000, 50_000, 70_001], fragments)
    partitions = Partitions.of(layout, streaming=False)
    values = torch.arange(layout.total, dtype=torch.float32)
    assert torch.equal(
        torch.cat([partitions.cut(values, partition) for partition in range(len(partitions))]), values
    )


@pytest.mark.parametrize(("values", "count"), [(10, 1), (1_000_000, 8), (362_000_000, 32)])
def test_shards_are_equal_parts_of_any_model(values, count):
    partitions = Partitions.of(layout_of([values]), streaming=False, shards=4, large_max=16)
    assert [len(shard) for shard in partitions.shards] == [count] * 4
    sizes = [sum(map(partitions.size, shard)) for shard in partitions.shards]
    assert sum(sizes) == values
    assert sizes == pytest.approx([values / 4] * 4, rel=0.02, abs=2)
