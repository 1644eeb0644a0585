"""What members download of data sets that are laid out like those on the Hub, also while its CDN fails.

The mock serves them at 2 KB for each MB, with at most 12 files, and all limits are scaled alike.
"""

import gzip
import io
import json
import random
from collections import Counter
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from blake3 import blake3

from benchmarks.data.hub_traffic import LAYOUTS, read_epoch
from gossamer.node.downloads.hub_streams import locate
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import LengthRequest, RunRequest
from gossamer.node.shared_data.location import shared_location
from gossamer.training.data.files import remote
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards import documents, downloads, json_arrays, layout, store, unpacking
from gossamer.training.data.shards.sample import DataSample
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.tokens.run_rules import with_run_rules
from tests.cli.commands.starts import fix_speed
from tests.node.downloads.dataset_hub import REPOSITORIES, open_dataset_hub
from tests.training.sharded_data import Member, encoded, shrink_shards

MB = 2000
HERMES, PUSHED, _, C4, _ = LAYOUTS.values()


@pytest.fixture(autouse=True)
def fixed_speed(monkeypatch):
    fix_speed(monkeypatch, 10_000)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    for module, limits in {
        layout: {"SHARD_BYTES": 4, "WINDOW_BYTES": 256, "WINDOW_BYTES_MAX": 1024, "RECORD_PIECE_BYTES": 0.25},
        documents: {"READ_WHOLE_BYTES_MAX": 64},
        downloads: {"REQUEST_BYTES": 16, "HEAD_BYTES": 4},
        unpacking: {"REQUEST_BYTES": 16},
        json_arrays: {"LOOKAHEAD_BYTES": 1},
        store: {"BYTES_MAX": 8192},
    }.items():
        for name, megabytes in limits.items():
            monkeypatch.setattr(module, name, round(megabytes * MB))
    monkeypatch.setattr(layout, "SMALL_DOWNLOAD_SHARDS", 16)
    with open_dataset_hub(tmp_path, monkeypatch) as server:
        server.pauses = []
        monkeypatch.setattr(remote, "sleep", server.pauses.append)
        yield server


def file_of(shape, number):
    """Each record has about a quarter of a scaled MB, of which little is trained on."""
    rng, count = random.Random(number), 4 * shape.file_mb
    rows = [
        {"text": f"<{number * count + row}>".ljust(70, "."), "raw": rng.randbytes(200).hex()}
        for row in range(count)
    ]
    if shape.suffix == ".json":
        return json.dumps(rows, indent=2).encode()
    if shape.suffix == ".json.gz":
        return gzip.compress("\n".join(map(json.dumps, rows)).encode(), 0)
    options = {"compression": "none", "use_dictionary": False, "write_statistics": False}
    pyarrow.parquet.write_table(
        pyarrow.Table.from_pylist(rows), out := io.BytesIO(), 4 * shape.row_group_mb, **options
    )
    return out.getvalue()


def publish(monkeypatch, shape):
    """Return the size of the files."""
    files = {f"data/train-{n:05}{shape.suffix}": file_of(shape, n) for n in range(min(12, shape.files))}
    monkeypatch.setitem(REPOSITORIES, "acme/real", files)
    return sum(map(len, files.values()))


def located(part=""):
    return locate(Path(f"acme/real::train{part}"), may_shard=True)


def downloaded(hub):
    return sum(size for _, _, size in hub.ranges)


def repeated(hub):
    return [each for each, count in Counter(hub.ranges).items() if count > 1]


@pytest.mark.sweep
@pytest.mark.parametrize("name", LAYOUTS)
def test_nothing_is_downloaded_twice_before_the_first_step(hub, tmp_path, monkeypatch, name):
    publish(monkeypatch, LAYOUTS[name])
    request = RunRequest(name="a", data=Path("acme/real"), share_data=True, length=LengthRequest(steps=100))
    spec = plan_run(request, NodeConfig(device="cpu"), lambda _: None).spec
    assert 0 < (planned := downloaded(hub)) < 600 * MB
    member = Member(tmp_path / "a", shared_location(tmp_path / "run", spec))
    assert downloaded(hub) == planned
    assert member.read(1)
    assert repeated(hub) == []


@pytest.mark.system
@pytest.mark.parametrize("name", LAYOUTS)
def test_at_full_size_an_epoch_downloads_little_more_than_it_reads(name):
    assert 0.99 < read_epoch(LAYOUTS[name], members=1, seed=0)[1] < 1.5


def test_a_slice_of_a_json_array_downloads_only_its_part(hub, tmp_path, monkeypatch):
    size = publish(monkeypatch, HERMES)
    member = Member(tmp_path / "a", located("[:3%]"))
    read = sorted({*member.finish_epoch(), *member.held_out})
    assert read == list(range(len(read)))
    assert len(read) == pytest.approx(0.03 * 4 * HERMES.file_mb, rel=0.05)
    assert downloaded(hub) < 0.045 * size


@pytest.mark.system
@pytest.mark.parametrize(
    ("shape", "is_starting"),
    [
        (C4._replace(files=6, file_mb=30), False),
        (PUSHED._replace(files=1), True),
        (HERMES._replace(file_mb=200), False),
    ],
)
def test_an_hour_of_403_from_the_cdn_only_delays_an_epoch(hub, tmp_path, monkeypatch, shape, is_starting):
    size, location = publish(monkeypatch, shape), located()
    member = None if is_starting else Member(tmp_path / "a", location)
    fails_from = len(hub.ranges) + 3
    hub.cdn_failure = lambda: 403 if len(hub.ranges) >= fails_from and sum(hub.pauses) < 3600 else None
    member = member or Member(tmp_path / "a", location)
    read = member.finish_epoch()
    assert sum(hub.pauses) >= 3600
    assert sorted([*read, *member.held_out]) == list(range(4 * shape.files * shape.file_mb))
    assert not member.reader.left_out()
    assert downloaded(hub) < 1.15 * size


@pytest.mark.parametrize("status", [403, 404, 503])
def test_a_command_gives_up_within_a_minute_and_the_next_resumes(hub, monkeypatch, status):
    size, location = publish(monkeypatch, C4._replace(files=1)), located()
    hub.cdn_failure = lambda: status if len(hub.ranges) >= 10 else None
    with pytest.raises(remote.DataUnavailable) as failed:
        DataSample.of("jsonl", location, ReadReport())
    assert "terms" not in failed.value.why
    assert 10 < sum(hub.pauses) < 60
    hub.cdn_failure = lambda: None
    assert DataSample.of("jsonl", location, ReadReport()).documents
    assert downloaded(hub) == size
    assert not list(documents.samples_folder(location).glob("*.range"))


def test_a_restart_needs_no_request_for_what_is_cached(hub, tmp_path, monkeypatch):
    publish(monkeypatch, PUSHED)
    first = Member(tmp_path / "a", located()).read(1)
    hub.requests.clear()
    assert Member(tmp_path / "a", located()).read(1) == first
    assert hub.requests == []


@pytest.mark.parametrize(
    ("suffix", "expected"), [(".json", "789ade543ace533d"), (".jsonl", "e3d7e731a4c7641d")]
)
def test_streamed_data_keeps_its_order(tmp_path, monkeypatch, suffix, expected):
    """Version 0.6.0 gave these hashes."""
    shrink_shards(monkeypatch)
    content = encoded(range(8000), suffix)
    file = remote.RemoteFile("train", f"a{suffix}", len(content), (0, len(content)))
    data = remote.RemoteData(b"", [file], lambda _, start, size: content[start : start + size])
    spec = parse_run_spec('name = "a"\nrecipe = 6\ndata.source = "jsonl"')
    location = with_run_rules(DataLocation(tmp_path / "listing", may_shard=True, remote=data), spec)
    member = Member(tmp_path / "a", location)
    assert blake3(member.reader.digest + repr(member.read(100)).encode()).hexdigest(8) == expected
