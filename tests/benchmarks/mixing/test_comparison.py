"""Tests for the comparison rows of the mixing-rates experiment."""

from __future__ import annotations

from benchmarks.mixing.comparison import with_comparison_rows


def test_other_algorithms_follow_the_rows_of_each_swarm_size() -> None:
    header = ("nodes", "exchange", "models sent", "rho", "theory", "rho per model", "mean moves")
    small, large = ((members, "Gossamer", *"-----") for members in ("6", "8"))
    table = with_comparison_rows([header, small, large], rounds=2, seeds=1)
    assert [row[0] for row in table] == ["nodes", *["6"] * 9, *["8"] * 9]
    assert (table[1], table[10]) == (small, large)
    assert "random pull s=4" in {row[1] for row in table}
    assert {len(row) for row in table} == {len(header)}
