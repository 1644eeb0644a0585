"""Large data is read in shards: once per epoch, well mixed, as it is needed, and across kills and changes."""

import io
import os
import random
import shutil
import threading
from collections import Counter
from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import DiskFull
from gossamer.training.data import sharing
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.remote import RETRY_PAUSES_S, DataUnavailable
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards import layout, store
from gossamer.training.data.shards.documents import ShardedData
from gossamer.training.data.shards.lines import text_between, whole_lines
from gossamer.training.inner.tasks import ShardedTextTask, TextTask, load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import spec_from_fields
from gossamer.training.tokens import preview
from gossamer.training.tokens.run_rules import with_run_rules
from gossamer.training.tokens.shards.loader import ShardLoader
from tests.training.data_files import story
from tests.training.sharded_data import Member, encoded, numbers_in, shrink_shards

SMALL, LARGE = 300, 2000
PER_SEQUENCE_MAX = 20
"""The sequence that ends an epoch may belong to the next one."""


@pytest.fixture(autouse=True)
def _tiny_shards(monkeypatch):
    shrink_shards(monkeypatch)


@pytest.fixture
def home(tmp_path):
    return tmp_path / "home"


def write(folder, numbers, suffix=".jsonl", name="data"):
    folder.mkdir(exist_ok=True)
    (path := folder / f"{name}{suffix}").write_bytes(encoded(numbers, suffix))
    return path


def assert_read_once(read, member, numbers):
    assert member.held_out
    assert not member.held_out & set(read)
    assert set(numbers) - set(read) <= member.held_out
    assert len(read) - len(set(read)) <= PER_SEQUENCE_MAX


@given(st.lists(st.sampled_from(["\n", "a", "é", "語" * 700])), st.lists(st.floats(0, 1)))
def test_adjacent_ranges_yield_everything_once(parts, cuts):
    data = "".join(parts).encode()
    stream, size = io.BytesIO(data + b"appended later\n"), len(data)
    ranges = list(pairwise(sorted({0, size, *(int(cut * size) for cut in cuts)})))
    lines = [line for each in ranges for line in whole_lines(stream, *each, size)[1].splitlines(True)]
    assert lines == data.splitlines(True)
    assert "".join(text_between(stream, *each, size).decode() for each in ranges) == data.decode()


@pytest.mark.sweep
@pytest.mark.parametrize(
    "suffix",
    [
        ".jsonl",
        ".csv",
        ".parquet",
        ".arrow",
        ".jsonl.gz",
        ".json",
    ],
)
def test_an_epoch_has_every_record_once_and_any_part_of_it_is_mixed(tmp_path, home, suffix):
    for start in range(0, LARGE, 500):
        write(tmp_path / "data", range(start, start + 500), suffix, f"topic-{start}")
    member = Member(home, tmp_path / "data")
    assert member.encoder.documents < LARGE / 5
    first, second = member.finish_epoch(), member.finish_epoch()
    assert_read_once(first, member, range(LARGE))
    assert first[:100] != second[:100]
    for start in range(0, LARGE - 200, 200):
        assert len({number // 250 for number in first[start : start + 200]}) == 8


def test_windows_of_mixed_formats_cover_everything(tmp_path, home, monkeypatch):
    monkeypatch.setattr(layout, "WINDOW_BYTES_MAX", 10_000)
    for number, suffix in enumerate([".jsonl", ".jsonl.gz", ".parquet", ".json"] * 2):
        write(tmp_path / "data", range(number * 250, (number + 1) * 250), suffix, str(number))
    member = Member(home, tmp_path / "data")
    assert "are mixed at a time" in member.tokens.summary
    assert_read_once(member.finish_epoch(), member, range(LARGE))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_plain_text_is_cut_between_lines(tmp_path, home, encoding):
    (path := tmp_path / "a.txt").write_text(story(1, 600), encoding, newline="\r\n")
    shards = ShardedData("text", DataLocation(path), home, ReadReport()).train
    texts = [each.text for shard in range(len(shards)) for each in shards.documents(shard, ReadReport())]
    assert len(shards) > 5
    assert sorted("".join(texts).split("\n")) == sorted(story(1, 600).split("\n"))


def test_small_data_is_read_identically_with_and_without_notes(tmp_path, home):
    path = write(tmp_path, range(SMALL))
    new, old = Member(home, path), Member(home, DataLocation(path))
    assert type(new.reader) is not type(old.reader)
    assert [new.read(7) for _ in range(40)] == [old.read(7) for _ in range(40)]
    assert (new.reader.state(), new.held_out) == (old.reader.state(), old.held_out)
    assert Member(home, path).encoder.documents == Member(home, DataLocation(path)).encoder.documents == 0


@pytest.mark.parametrize("count", [SMALL, LARGE])
def test_tokens_and_place_survive_a_kill_and_a_move(tmp_path, home, count):
    before = Member(home, write(tmp_path / "old", range(count)))
    before.read(17)
    state, rest = before.reader.state(), before.finish_epoch()
    shutil.rmtree(tmp_path / "old")
    after = Member(home, write(tmp_path / "new", range(count)), state)
    assert after.finish_epoch() == rest
    assert after.encoder.documents <= len(after.held_out)
    assert sum(path.is_dir() for path in (home / "tokens").iterdir()) == 1


@pytest.mark.parametrize("count", [SMALL, LARGE])
def test_one_more_record_keeps_the_place(tmp_path, home, count, log_entries):
    before = Member(home, write(tmp_path, range(count)))
    read = before.read(before.reader.count // 2)
    after = Member(home, path := write(tmp_path, range(count + 1)), before.reader.state())
    assert f"the data has changed: {len(encoded([count]))} bytes added" in [
        each["event"] for each in log_entries
    ]
    other_rank = Member(home, path).tokens.sequences
    read += numbers_in(other_rank.select(after.reader.take(5))) + after.finish_epoch()
    assert_read_once(read, after, range(count + 1))
    assert after.held_out == before.held_out
    assert after.reader.read == pytest.approx(after.reader.count, rel=0.15)
    assert len(after.finish_epoch()) >= count - len(after.held_out) - PER_SEQUENCE_MAX


@pytest.mark.sweep(every=4)
@pytest.mark.parametrize("seed", range(20))
def test_no_record_is_skipped_or_both_trained_and_held_out(tmp_path, home, seed):
    rng = random.Random(seed)
    numbers = list(range(rng.choice([100, 250, 400])))
    state, kept, trained, held_out = None, [], set(), set()
    for start in range(1000, 7000, 1000):
        member = Member(home, write(tmp_path, numbers), state)
        held_out |= member.held_out
        if rng.random() < 0.8:
            kept += member.read(rng.randint(1, member.reader.count // 8))
            state = member.reader.state()
        trained |= set(member.read(rng.randint(1, 9)))  # A kill loses these steps.
        numbers += range(start, start + rng.choice([0, 1, 150]))
        if rng.random() < 0.3:
            rng.shuffle(numbers)
            del numbers[:5]
    member = Member(home, write(tmp_path, numbers), state)
    kept += member.finish_epoch()
    assert_read_once(kept, member, numbers)
    assert not (trained | set(kept)) & (held_out | member.held_out)


def test_a_dropped_branch_is_read_again_after_a_change(tmp_path, home):
    before = Member(home, write(tmp_path, range(SMALL)))
    fork = before.reader.state()
    before.read(30)
    after = Member(home, write(tmp_path, range(SMALL + 1)), before.reader.state())
    after.reader.rewind(fork)
    assert_read_once(after.finish_epoch(), after, range(SMALL + 1))


def test_a_lost_place_is_announced(tmp_path, home, log_entries):
    before = Member(home, DataLocation(write(tmp_path, range(SMALL))))
    before.read(5)
    Member(home, DataLocation(write(tmp_path, range(SMALL + 1))), before.reader.state())
    assert any("read again from the start" in each["event"] for each in log_entries)


def test_parts_are_disjoint_and_validation_files_are_held_out(tmp_path):
    write(tmp_path / "data", range(LARGE), name="train")
    write(tmp_path / "data", range(LARGE - 5, LARGE + 5), name="valid")
    one, other = (Member(tmp_path / str(k), tmp_path / "data", part=(k, 2)) for k in (1, 2))
    assert one.held_out == other.held_out == set(range(LARGE - 5, LARGE + 5))
    assert_read_once(one.finish_epoch() + other.finish_epoch(), one, range(LARGE))


def test_bad_records_and_files_are_counted_once_and_end_nothing(tmp_path, home, log_entries):
    path = write(tmp_path / "data", range(LARGE))
    size = path.stat().st_size
    path.write_bytes(path.read_bytes() + b'{"text": broken\n{"chosen": "a", "rejected": "b"}\n')
    (tmp_path / "data/cut.parquet").write_bytes(encoded(range(99), ".parquet")[:900])
    member = Member(home, tmp_path / "data")
    assert_read_once(member.finish_epoch(), member, range(LARGE))
    member.finish_epoch()
    for text in (
        "2 malformed examples",
        f"data.jsonl at byte {size:,}",
        "1 file without examples (cut.parquet)",
    ):
        assert text in member.reader.left_out()
    assert any("malformed" in each.get("so_far", "") for each in log_entries)


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (b'{"frage": "a"}\n', "no examples"),
        (b'{"text": "a"}\nbroken\n', "cannot be used"),
        (b'{"chosen": "a", "rejected": "b"}\n', "preference data"),
    ],
)
def test_unusable_data_is_refused_at_the_start(tmp_path, home, lines, problem):
    (path := tmp_path / "a.jsonl").write_bytes(lines * LARGE)
    with pytest.raises(DataError, match=problem):
        Member(home, path)


def test_a_running_member_allows_appending_and_notices_edits(tmp_path, home):
    one, other = (Member(home, write(tmp_path, range(LARGE))) for _ in range(2))
    write(tmp_path, range(LARGE + 50))
    assert_read_once(one.finish_epoch(), one, range(LARGE))
    write(tmp_path, range(1, LARGE + 50))
    with pytest.raises(DataError, match="changed while"):
        other.finish_epoch()


def test_the_cache_is_bounded_and_repairs_itself(tmp_path, home, monkeypatch):
    path, cache = write(tmp_path, range(LARGE)), home / "tokens/shards"
    read = Member(home, path).finish_epoch()
    for file in cache.iterdir():
        file.write_bytes(file.read_bytes()[:-1] + b"!")
    (unused := cache / "old.tokens").touch()
    os.utime(unused, (0, 0))
    monkeypatch.setattr(store, "BYTES_MAX", 20_000)
    assert Member(home, path).finish_epoch() == read
    assert sum(file.stat().st_size for file in cache.iterdir()) <= 20_000
    assert not unused.exists()


def test_a_full_disk_is_refused(tmp_path, home, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100))
    with pytest.raises(DiskFull):
        Member(home, write(tmp_path, range(LARGE), ".jsonl.gz"))


def test_the_loader_works_ahead_and_waits_out_an_outage(monkeypatch):
    is_up, attempts = threading.Event(), Counter()

    def prepare(shard):
        attempts[shard] += 1
        if attempts[shard] < 3 or shard == 9:
            raise DataUnavailable("down")
        return -shard

    monkeypatch.setattr("gossamer.training.data.files.remote.sleep", lambda _: is_up.wait())
    loader = ShardLoader(prepare)
    loader.want([1, 2])
    assert not loader.is_ready(1)
    is_up.set()
    assert (loader.get(1), loader.get(2)) == (-1, -2)
    with pytest.raises(DataUnavailable):
        loader.get(9)
    assert attempts == {1: 3, 2: 3, 9: len(RETRY_PAUSES_S) + 1}


def gpt_run():
    fields = {"name": "a", "data": {"source": "jsonl"}, "train": {"batch": 2}}
    return spec_from_fields(fields, origin="")


@pytest.mark.parametrize(("may_shard", "kind"), [(False, TextTask), (True, ShardedTextTask)])
def test_the_gpt_trains_on_shards_and_resumes_exactly(tmp_path, home, may_shard, kind):
    spec, location = (
        gpt_run(),
        DataLocation(write(tmp_path, range(LARGE)), cache=home, may_shard=may_shard),
    )
    one, other = (Trainer.build(spec, load_data(spec, location), device="cpu") for _ in range(2))
    assert type(one.task) is kind
    before = one.evaluate(bytes_max=500)
    one.run_slice(3)
    other.load(one.save())
    for trainer in [one, other] * 4:
        trainer.run_slice(1)
    assert one.read().equal(other.read())
    assert one.evaluate(bytes_max=500) < before


def test_a_preview_says_how_much_it_counted(tmp_path):
    location = with_run_rules(DataLocation(write(tmp_path, range(LARGE)), may_shard=True), gpt_run())
    counts = preview.count_bytes("jsonl", location)
    assert 0 < counts.records < LARGE / 2
    assert "cover 4 of" in counts.notes[-1]


def test_a_member_that_has_read_much_prepares_further_ahead(tmp_path, home, monkeypatch):
    monkeypatch.setattr(sharing, "STRIPES_MAX", 1)  # As in large data, a stripe then has many shards.
    member = Member(home, write(tmp_path, range(4 * LARGE)))
    data = member.tokens.sequences

    def shards_wanted():
        member.reader.prepare(1)
        return len(data.loader._wanted)

    assert shards_wanted() <= 5
    member.read(20 * data.slots)
    assert shards_wanted() >= 12
