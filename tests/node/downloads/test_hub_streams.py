"""Members download only their own part of a large data set. The real libraries talk to a mock hub on loopback."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from gossamer.common.errors import GossamerError, UsageError
from gossamer.node.downloads.hub_data import HubDataError, local_data
from gossamer.node.downloads.hub_streams import HubStream, locate
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import LengthRequest, RunRequest
from gossamer.node.planning.shared_data import DataToShare
from gossamer.node.shared_data.streamed import streamed_location
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.files.remote import DataUnavailable
from gossamer.training.data.shards import layout
from gossamer.training.data.sharing import Holder
from tests.cli.commands.starts import fix_speed
from tests.node.downloads.dataset_hub import COMMIT, REPOSITORIES, open_dataset_hub
from tests.training.sharded_data import Member, encoded, shrink_shards


@pytest.fixture(autouse=True)
def fixed_speed(monkeypatch):
    fix_speed(monkeypatch, 10_000)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with open_dataset_hub(tmp_path, monkeypatch) as server:
        yield server


def publish(monkeypatch, files, records, suffix=".jsonl"):
    content = {
        f"data/train-{n:05}{suffix}": encoded(range(n * records, (n + 1) * records), suffix)
        for n in range(files)
    }
    monkeypatch.setitem(REPOSITORIES, "acme/large", content)
    return sum(map(len, content.values()))


def plan(name):
    request = RunRequest(name="a", data=Path(name), share_data=True, length=LengthRequest(steps=100))
    return plan_run(request, NodeConfig(device="cpu"), lambda _: None)


def metered(location, sizes):
    def read(file, start, size):
        sizes.append(size)
        return location.remote.read(file, start, size)

    return replace(location, remote=location.remote._replace(read=read))


@pytest.mark.sweep
@pytest.mark.parametrize("suffix", [".jsonl", ".jsonl.gz"])
def test_four_members_read_an_epoch_and_download_their_own_parts(hub, tmp_path, monkeypatch, suffix):
    shrink_shards(monkeypatch)
    monkeypatch.setattr(layout, "TEXT_PIECE_BYTES", 8000)
    size = publish(monkeypatch, 64, 200, suffix)
    location = streamed_location(plan("acme/large").spec.shared_data)
    downloads = {name: [] for name in "abcd"}
    members = {name: Member(tmp_path / name, metered(location, downloads[name])) for name in downloads}
    assert len({(each.reader.digest, frozenset(each.held_out)) for each in members.values()}) == 1
    read = set()
    while sum(each.reader.read for each in members.values()) < members["a"].reader.count:
        for name, member in members.items():
            for other in members.values():
                member.reader.observe(other.reader.positions)
            member.reader.divide(4, [Holder(other, 4, 1.0) for other in members if other != name])
            read.update(member.read(4))
    assert len(read) >= 0.97 * 64 * 200
    assert not read & members["a"].held_out
    assert max(map(sum, downloads.values())) <= 0.4 * size


class HugeFile:
    """Lines of 1,000 bytes, made on request."""

    def __len__(self):
        return 10**10

    def __getitem__(self, at):
        lines = range(at.start // 1000, at.stop // 1000 + 1)
        return b"".join(b'{"text": "%0987d"}\n' % line for line in lines)[at.start % 1000 :][
            : at.stop - at.start
        ]


def publish_terabytes(monkeypatch, count):
    monkeypatch.setitem(
        REPOSITORIES, "acme/web", {f"train-{n:05}.jsonl": HugeFile() for n in range(100 * count)}
    )


def test_a_terabyte_is_planned_from_a_sample(hub, monkeypatch):
    publish_terabytes(monkeypatch, 1)
    planned = plan("acme/web")
    shared = planned.spec.shared_data
    assert (shared.size_bytes, shared.description) == (10**12, "about 1,000,000,000 texts")
    assert planned.length.epoch.sequences == pytest.approx(10**12 / planned.spec.model.context, rel=0.1)
    assert sum(size for _, size in hub.downloads) < 1.05 * layout.SMALL_DOWNLOAD_SHARDS * layout.SHARD_BYTES
    with pytest.raises(HubDataError, match="not the data of this run"):
        streamed_location(structs.replace(shared, listing="0" * 64))


def test_past_the_limit_a_slice_that_fits_is_suggested(hub, monkeypatch):
    publish_terabytes(monkeypatch, 5)
    with pytest.raises(HubDataError, match="too large") as refused:
        DataToShare.of(Path("acme/web"))
    assert DataToShare.of(Path(refused.value.fix.split('"')[1])).from_hub.size == 4350 * 10**9
    assert not hub.downloads


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
def test_streamed_slices_complement_each_other(hub, tmp_path, monkeypatch, suffix):
    shrink_shards(monkeypatch)
    publish(monkeypatch, 4, 400, suffix)
    parts = []
    for part in ("[:30%]", "[30%:]"):
        member = Member(tmp_path / "a", locate(Path(f"acme/large::train{part}"), may_shard=True))
        parts.append(sorted(set(member.finish_epoch()) | member.held_out))
    assert parts[0] + parts[1] == list(range(1600))
    assert len(parts[0]) == pytest.approx(480, rel=0.1)
    hub.requests.clear()
    assert len(locate(Path("acme/large::train[:30%]"), may_shard=True).remote.files) == 2
    assert not hub.requests
    assert locate(Path("acme/large"), may_shard=False).remote is None


def numbers_at(path):
    corpus = Corpus.load("jsonl", path)
    return sorted(map(int, re.findall(rb"<(\d+)>", corpus.train.tobytes() + corpus.held_out.tobytes())))


@pytest.mark.parametrize(
    ("part", "rows"), [("[:10%]", range(10)), ("[45:60]", range(45, 60)), ("[-20%:]", range(80, 100))]
)
def test_a_downloaded_slice_has_exactly_its_rows(hub, monkeypatch, part, rows):
    publish(monkeypatch, 2, 50)
    assert numbers_at(DataToShare.of(Path(f"acme/large::train{part}")).path) == list(rows)


@pytest.mark.parametrize("part", ["[10%]", "[:200%]", "[5:10%]", "[9:3]", "[:10"])
def test_a_bad_slice_is_refused(hub, part):
    with pytest.raises(UsageError, match="slice"):
        locate(Path(f"acme/chats::train{part}"), may_shard=True)


def test_the_configs_of_the_parquet_copy_are_never_mixed(hub, monkeypatch):
    configs = {"en": range(20), "de": range(20, 40)}
    files = {f"{name}/train/0000.parquet": encoded(rows, ".parquet") for name, rows in configs.items()}
    monkeypatch.setitem(REPOSITORIES, "acme/both", files)
    with pytest.raises(HubDataError, match="several configs") as refused:
        local_data(Path("acme/both@refs/convert/parquet"))
    named = Path(refused.value.fix.split()[-1])
    assert numbers_at(local_data(named)) == numbers_at(DataToShare.of(named).path) == list(configs["de"])


def test_an_outage_does_not_count_as_a_damaged_file(hub, tmp_path, monkeypatch):
    shrink_shards(monkeypatch)
    monkeypatch.setattr(layout, "WINDOW_BYTES_MAX", 10_000)
    monkeypatch.setattr("gossamer.training.data.files.remote.RETRY_PAUSES_S", [0] * 9)
    monkeypatch.setattr(layout, "SMALL_DOWNLOAD_SHARDS", 5)
    publish(monkeypatch, 2, 800, ".parquet")
    location, failures = locate(Path("acme/large"), may_shard=True), []

    def read(*arguments):
        if failures:
            raise failures.pop()
        return location.remote.read(*arguments)

    member = Member(tmp_path / "a", replace(location, remote=location.remote._replace(read=read)))
    failures += [DataUnavailable("down") for _ in range(3)]
    assert set(member.finish_epoch()) | member.held_out == set(range(1600))
    assert not failures


@pytest.mark.parametrize(("name", "is_retried"), [("down", True), ("busy", True), ("gated", False)])
def test_only_an_outage_is_waited_for(hub, name, is_retried):
    with pytest.raises(GossamerError) as failed:
        HubStream(f"acme/{name}", COMMIT, []).location(Path()).remote.read("a.jsonl", 0, 10)
    assert isinstance(failed.value, DataUnavailable) == is_retried
