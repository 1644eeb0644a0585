"""Stored rows survive an interrupted run, and tables name the commits that produced them."""

from pathlib import Path

from benchmarks.stored_results import ResultStore, StoredRow


class Figure(StoredRow, frozen=True, kw_only=True):
    value: float


def test_truncated_last_line_is_skipped(tmp_path: Path) -> None:
    file = tmp_path / "made" / "rows.jsonl"
    first = ResultStore(file, Figure).add(Figure(key="a", value=1.0))
    content = file.read_bytes()
    file.write_bytes(content + content[:7])
    rows = ResultStore(file, Figure)
    assert rows.get("a") == first
    second = rows.add(Figure(key="b", value=2.0))
    again = ResultStore(file, Figure)
    assert [again.get(key) for key in "abc"] == [first, second, None]
