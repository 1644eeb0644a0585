"""A mixture has the planned shares of tokens, and an epoch reads its first source once."""

from collections import Counter

import pytest

from gossamer.training.data.documents import DataError
from gossamer.training.data.loading.location import DataLocation, MixedSource
from gossamer.training.data.splits.held_out import HeldOutSize
from tests.training.sharded_data import CONTEXT, Member, encoded, numbers_in, shrink_shards


@pytest.fixture
def mixed(tmp_path, monkeypatch):
    """Source k has the records from 10,000 * k on. All records have the same length on average."""
    shrink_shards(monkeypatch)

    def location(number, count, suffix, **options):
        path = tmp_path / f"{number}{suffix}"
        path.write_bytes(encoded(range(10_000 * number, 10_000 * number + count), suffix))
        cache, held_out = tmp_path / str(number), HeldOutSize(0.1, 1500)
        return DataLocation(path, cache, held_out=held_out, **options)

    def member(first, *others, state=None):
        sources = tuple(
            MixedSource("other", share, "jsonl", location(number, count, ".parquet"))
            for number, (count, share) in enumerate(others, start=2)
        )
        return Member(tmp_path / "home", location(1, first, ".jsonl", mixed=sources), state)

    return member


@pytest.mark.parametrize(
    ("first", "second", "share"), [(900, 900, 0.2), (300, 2000, 0.2), (600, 30, 0.5), (90, 1500, 0.9)]
)
def test_an_epoch_has_the_planned_shares_across_a_restart(mixed, first, second, share):
    before = mixed(first, (second, share), (50, 0))
    read = before.read(20)
    after = mixed(first, (second, share), (50, 0), state=before.reader.state())
    read += after.finish_epoch()
    counts = Counter(number // 10_000 for number in read)
    assert (counts[2] / len(read), counts[3]) == (pytest.approx(share, abs=0.03), 0)
    assert set(range(10_000, 10_000 + first)) - set(read) == after.held_out
    assert counts[1] <= first
    for data in after.tokens.mixed_held_out:
        (held_out,) = data.held_out(context=CONTEXT, rows=99)
        assert not set(numbers_in(held_out)) & set(read)


def test_a_source_that_would_be_repeated_endlessly_is_refused(mixed, monkeypatch):
    monkeypatch.setattr("gossamer.training.tokens.shards.mixture.REPEATS_MAX", 5)
    with pytest.raises(DataError, match="too small for 50%"):
        mixed(600, (3, 0.5))
