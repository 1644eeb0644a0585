"""Partitions tile the model, have similar sizes, and know which tensors they contain."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.outer.partitions import PIECE_VALUES_MIN, PIECES_MAX, PIECES_STREAMED_MAX, Pieces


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
    pieces = Pieces.of(layout, streaming=False)
    assert pieces.bounds[0] == 0
    assert pieces.bounds[-1] == layout.total
    assert set(layout.bounds) <= set(pieces.bounds), "no partition spans two fragments"
    assert layout.fragments <= len(pieces) <= max(PIECES_MAX, layout.fragments)
    for piece in range(len(pieces)):
        edge = 0
        for span in pieces.spans(piece):
            assert span.start == edge < span.stop
            assert span.shape == (span.stop - span.start,)
            edge = span.stop
        assert edge == pieces.size(piece)


def test_large_model_is_split_evenly_and_small_model_is_not() -> None:
    sizes = Pieces.of(layout_of([10_000_000]), streaming=False).sizes
    assert len(sizes) == PIECES_MAX
    assert max(sizes) - min(sizes) <= 2 * 4096
    assert len(Pieces.of(layout_of([2 * PIECE_VALUES_MIN - 1]), streaming=False)) == 1


def test_state_of_a_partition_fits_in_a_blob() -> None:
    for size in (1 << 27, (1 << 28) - 5, 3 << 27):
        layout = layout_of([size] * 8, fragments=8)
        pieces = Pieces.of(layout, streaming=False, states=True)
        assert 8 * max(pieces.sizes) <= DEFAULT_LIMITS.shard_bytes_max
        assert len(Pieces.of(layout, streaming=False)) == 8, (
            "without momentum, partitions match earlier versions"
        )


def test_streaming_partitions_each_fragment_separately() -> None:
    layout = layout_of([1_000_000] * 4, fragments=2)
    assert [len(indices) for indices in Pieces.of(layout, streaming=False).turns] == [PIECES_MAX // 2] * 2
    pieces = Pieces.of(layout, streaming=True)
    assert [len(indices) for indices in pieces.turns] == [PIECES_MAX] * 2
    assert [piece for indices in pieces.turns for piece in indices] == list(range(len(pieces)))
    assert pieces.bounds[pieces.turns[1][0]] == layout.bounds[1]
    many = Pieces.of(layout_of([1_000_000] * 24, fragments=24), streaming=True)
    assert len(many) == PIECES_STREAMED_MAX


@pytest.mark.parametrize("fragments", [1, 3])
def test_cut_and_join_are_inverse(fragments: int) -> None:
    layout = layout_of([100_000, 50_000, 70_001], fragments)
    pieces = Pieces.of(layout, streaming=False)
    values = torch.arange(layout.total, dtype=torch.float32)
    assert torch.equal(pieces.join([pieces.cut(values, piece) for piece in range(len(pieces))]), values)
