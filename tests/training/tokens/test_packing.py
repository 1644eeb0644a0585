"""Packing fills sequences tightly and cuts only documents that are longer than a sequence."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.training.tokens.packing import PackingPlan, concatenated_ranges, cut, pack

Lengths = st.lists(st.integers(1, 40), min_size=1, max_size=200)


def packed(lengths: list[int], context: int) -> PackingPlan:
    sizes = np.array(lengths, np.int64)
    return pack(*cut(np.cumsum(sizes) - sizes, sizes, context), context)


def rows(plan: PackingPlan) -> list[list[tuple[int, int]]]:
    spans = list(zip(plan.starts.tolist(), plan.lengths.tolist(), strict=True))
    return [spans[plan.edges[row] : plan.edges[row + 1]] for row in range(len(plan))]


@given(Lengths, st.integers(1, 50))
def test_every_token_is_in_one_row_and_no_row_is_too_long(lengths: list[int], context: int) -> None:
    plan = packed(lengths, context)
    assert sorted(concatenated_ranges(plan.starts, plan.lengths).tolist()) == list(range(sum(lengths)))
    assert all(0 < sum(length for _, length in row) <= context for row in rows(plan))


@given(Lengths)
def test_no_two_rows_would_fit_into_one(lengths: list[int]) -> None:
    used = sorted(sum(length for _, length in row) for row in rows(packed(lengths, 40)))
    assert len(used) == 1 or used[0] + used[1] > 40


@given(Lengths, st.integers(1, 50))
def test_packing_is_best_fit_decreasing(lengths: list[int], context: int) -> None:
    """Compare with a naive loop over single spans."""
    capacities: list[int] = []
    sizes = np.array(lengths, np.int64)
    for length in sorted(cut(sizes, sizes, context)[1].tolist(), reverse=True):
        fitting = [capacity for capacity in capacities if capacity >= length]
        if fitting:
            capacities.remove(min(fitting))
        capacities.append(min(fitting, default=context) - length)
    plan = packed(lengths, context)
    assert sorted(context - sum(length for _, length in row) for row in rows(plan)) == sorted(capacities)


def test_documents_longer_than_a_row_are_cut() -> None:
    assert rows(packed([10, 3, 1, 4], 4)) == [[(0, 4)], [(4, 4)], [(14, 4)], [(10, 3), (13, 1)], [(8, 2)]]


def test_short_documents_leave_little_padding() -> None:
    lengths = np.random.default_rng(0).integers(10, 2000, 20_000).tolist()
    assert len(packed(lengths, 1024)) * 1024 < sum(lengths) * 1.01


def test_no_documents_give_no_sequences() -> None:
    assert len(packed([], 4)) == 0


@pytest.mark.parametrize("context", [1, 2])
def test_shortest_contexts(context: int) -> None:
    assert len(packed([1] * 5, context)) == -(-5 // context)
