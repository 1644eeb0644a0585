"""Members obtain exactly the pinned files, from the founder, each other or the hub, and parse them identically."""

import contextlib
import gzip
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pyarrow
import pyarrow.parquet
import pytest
from msgspec import structs
from msgspec.structs import replace

from gossamer.common.errors import DiskFull
from gossamer.common.system import locks
from gossamer.node.downloads import files as model_files
from gossamer.node.downloads.hub_data import HubDataError
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.node.shared_data import records as shared_records
from gossamer.node.shared_data.location import is_downloaded
from gossamer.training.data.documents import DataError
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.inner.tasks import load_data
from gossamer.training.tokens import run_rules
from tests.node.downloads.dataset_hub import COMMIT, REPOSITORIES, open_dataset_hub, records
from tests.node.downloads.members import ONE, OTHER, network, serving
from tests.node.shared_data.members import Member, contents, sharing, write

SEGMENT = 400
SECRET = "hunter2"


@pytest.fixture(autouse=True)
def _small_segments(monkeypatch):
    monkeypatch.setattr(model_files, "SEGMENT_BYTES", SEGMENT)


def prose(word):
    return "".join(f"Line {number} about {word}.\n" for number in range(60))


CHATS = {
    "chats/sft_train.jsonl": records("a"),
    "chats/sft_valid.jsonl.gz": gzip.compress(records("b").encode()),
}
NOT_READ = {
    "chats/sft_test.jsonl": records(SECRET),
    ".env": SECRET,
    "login.json": json.dumps({"password": SECRET}),
    "photo.png": b"\x89PNG\0\0\0" + SECRET.encode(),
    "empty.jsonl": "",
}
LAYOUTS = {
    "records": (CHATS | NOT_READ | {"notes.txt": SECRET}, ""),
    "text": (NOT_READ | {f"{word}/a.{word}": prose(word) for word in ("md", "py", "txt")} | CHATS, ""),
    "text splits": ({f"{word}.txt": prose(word) for word in ("train", "dev")} | {"test.txt": SECRET}, ""),
    "one web page": ({"page.html": prose("<p>")}, "page.html"),
    "one test file": ({"test.jsonl": records("a"), "train.jsonl": records(SECRET)}, "test.jsonl"),
}


@pytest.mark.parametrize(("files", "named"), LAYOUTS.values(), ids=LAYOUTS)
async def test_a_newcomer_reads_what_the_founder_would_and_gets_nothing_else(
    tmp_path, autojump_clock, inline, files, named
):
    data = write(tmp_path / "mine", files) / named
    spec = sharing(data)
    async with network() as (sim, holders):
        founder = await Member(tmp_path / "founder", spec).obtain(holders(), data)
        async with serving(sim, ONE, founder):
            newcomer = await Member(tmp_path / "newcomer", spec).obtain(holders(ONE))
    assert newcomer.corpus() == founder.corpus() == contents(load_data(spec, data))
    assert sum(map(len, newcomer.files().values())) == spec.shared_data.size_bytes
    stored = b"".join(file.read_bytes() for file in newcomer.run_folder.rglob("*") if file.is_file())
    assert not any(word.encode() in stored for word in (SECRET, "sft_", "page.html"))


@pytest.fixture
def data(tmp_path):
    return write(tmp_path / "mine", CHATS)


async def test_members_need_no_column_mapping(tmp_path, autojump_clock, inline):
    table = (
        write(tmp_path, {"a.csv": "Frage,Antwort\n" + "".join(f"Wer {n}?,Ich\n" for n in range(20))})
        / "a.csv"
    )
    spec = sharing(table, Columns.parse(columns := ("question=Frage", "answer=Antwort")))
    assert not spec.shared_data.columns
    async with network() as (_, holders):
        founder = await Member(tmp_path / "founder", spec).obtain(holders(), table, columns)
    assert b"Wer 7?" in b"".join(founder.corpus())


async def test_any_member_serves_the_data_and_a_download_resumes(tmp_path, data, autojump_clock, inline):
    spec = sharing(data)
    async with network() as (sim, holders):
        founder = await Member(tmp_path / "founder", spec).obtain(holders(), data)
        async with serving(sim, ONE, founder):
            second = await Member(tmp_path / "second", spec).obtain(holders(ONE))
        shutil.copytree(tmp_path / "second", tmp_path / "third")
        third = Member(tmp_path / "third", spec)
        file = third.run_folder / "data/train-00000.records"
        file.with_suffix(".records.part").write_bytes(file.read_bytes()[: 2 * SEGMENT + 10])
        missing = file.stat().st_size - 2 * SEGMENT
        file.unlink()
        assert not is_downloaded(third.run_folder, spec.shared_data)
        async with serving(sim, OTHER, second):
            await third.obtain(providers := holders(ONE, OTHER))
    assert third.files() == founder.files()
    assert providers.fetcher.bytes_fetched.total() == missing > 0


async def test_the_founder_keeps_a_copy_which_later_runs_reuse(tmp_path, data, autojump_clock, inline):
    spec = sharing(data)
    async with network() as (sim, holders):
        first = await Member(tmp_path / "home", spec).obtain(holders(), data)
        files = first.files()
        shutil.rmtree(data)
        assert (await Member(tmp_path / "home", spec).obtain(holders(), data)).files() == files
        async with serving(sim, ONE, first):
            later = await Member(tmp_path / "home", replace(spec, name="later")).obtain(
                providers := holders(ONE)
            )
    shutil.rmtree(first.run_folder)
    assert later.files() == files
    assert providers.fetcher.bytes_fetched.total() == spec.shared_data.listing_bytes


async def test_other_data_is_neither_used_nor_served(tmp_path, data, autojump_clock, inline, log_entries):
    spec = sharing(data)
    other = write(
        tmp_path / "other", CHATS | {"chats/sft_train.jsonl": records("c")}
    )  # It has the same size.
    async with network() as (sim, holders):
        for path, problem in ((other, "is not the data of this run"), (None, "not on this machine")):
            with pytest.raises(DataError, match=problem) as refused:
                await Member(tmp_path / "alone", spec).obtain(holders(), path)
            assert "--data PATH" in refused.value.fix
        founder = await Member(tmp_path / "founder", spec).obtain(holders(), data)
        async with serving(sim, ONE, founder):
            newcomer = Member(tmp_path / "newcomer", spec)
            with pytest.raises(DataError, match="brings its own data"):
                await newcomer.obtain(holders(ONE), other)
            await newcomer.obtain(holders(ONE), other, configured=NodeConfig(data_path=other))
    assert newcomer.files() == founder.files()
    assert any("neither trained on nor sent" in entry["event"] for entry in log_entries)


async def test_a_download_without_a_holder_or_without_space_ends_with_advice(
    tmp_path, data, autojump_clock, inline, monkeypatch
):
    spec = sharing(data)
    async with network() as (sim, holders):
        with pytest.raises(DataError, match="shared data of this run could not be fetched"):
            await Member(tmp_path / "early", spec).obtain(holders(ONE))
        founder = await Member(tmp_path / "founder", spec).obtain(holders(), data)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100))
        async with serving(sim, ONE, founder):
            with pytest.raises(DiskFull, match="not enough disk space for the data"):
                await Member(tmp_path / "full", spec).obtain(holders(ONE))


async def test_what_a_killed_preparation_has_left_is_deleted(tmp_path, data, autojump_clock, inline):
    scratch = write(
        tmp_path / "home/runs/.shared", {"tmpdead/records/train": "a", "tmplive/records/train": "b"}
    )
    async with network() as (_, holders):
        with locks.holding(scratch / "tmplive"):
            await Member(tmp_path / "home", sharing(data)).obtain(holders(), data)
    assert [each.name for each in scratch.glob("tmp*")] == ["tmplive"]


def test_data_beyond_the_limit_is_not_shared(data, monkeypatch):
    monkeypatch.setattr(shared_records, "SHARED_BYTES_MAX", 1)
    with pytest.raises(DataError, match="too large"):
        sharing(data)


def test_a_small_file_cannot_expand_without_bound(tmp_path, monkeypatch):
    file = tmp_path / "a.parquet"
    pyarrow.parquet.write_table(pyarrow.table({"text": ["word " * 200] * 2000}), file, compression="zstd")
    spec = sharing(file)
    spec = with_shared_data(spec, structs.replace(spec.shared_data, size_bytes=file.stat().st_size))
    monkeypatch.setattr(run_rules, "EXPANDED_BYTES_FREE", 0)
    with pytest.raises(DataError, match="far more text"):
        load_data(spec, file)


@contextlib.contextmanager
def another_machine(folder, monkeypatch):
    """Yield the mock hub as a machine with an empty Hugging Face cache sees it."""
    folder.mkdir()
    with open_dataset_hub(folder, monkeypatch) as hub:
        yield hub


async def test_a_data_set_is_pinned_and_fetched_from_the_hub_or_from_members(
    tmp_path, monkeypatch, autojump_clock, inline
):
    with another_machine(tmp_path / "first", monkeypatch) as hub:
        spec = sharing(Path("acme/chats"))
        shared = spec.shared_data
        assert (shared.name, shared.revision, shared.description) == (
            "acme/chats",
            COMMIT,
            "40 conversations",
        )
        assert not any(path.endswith("test.jsonl") for path in hub.requests)
    async with network() as (sim, holders):
        with another_machine(tmp_path / "second", monkeypatch):
            founder = await Member(tmp_path / "founder", spec).obtain(holders())
        assert sorted(founder.files()) == ["train-00000.records", "validation-00001.records"]
        async with serving(sim, ONE, founder):
            with another_machine(tmp_path / "third", monkeypatch) as hub:
                direct = await Member(tmp_path / "direct", spec).obtain(providers := holders(ONE))
                assert providers.fetcher.bytes_fetched.total() == shared.listing_bytes
                assert hub.requests
                assert all(COMMIT in path for path in hub.requests)
            with another_machine(tmp_path / "fourth", monkeypatch):
                changed = {
                    name: text.replace("Yes", "No!") for name, text in REPOSITORIES["acme/chats"].items()
                }
                monkeypatch.setitem(REPOSITORIES, "acme/chats", changed)
                deceived = await Member(tmp_path / "deceived", spec).obtain(holders(ONE))
            with another_machine(tmp_path / "fifth", monkeypatch):
                monkeypatch.delitem(REPOSITORIES, "acme/chats")
                denied = await Member(tmp_path / "denied", spec).obtain(holders(ONE))
    assert direct.files() == deceived.files() == denied.files() == founder.files()


def test_a_config_and_a_split_are_pinned_and_unreadable_formats_refused(tmp_path, monkeypatch):
    monkeypatch.setitem(REPOSITORIES, "acme/pages", {"train.xml": "<a>text</a>"})
    with another_machine(tmp_path / "first", monkeypatch):
        shared = sharing(Path("acme/regions:south:b")).shared_data
        assert (shared.config, shared.split) == ("south", "b")
        with pytest.raises(HubDataError, match="cannot be shared by name"):
            sharing(Path("acme/pages"))


async def test_members_pass_on_only_the_records_of_a_data_set(tmp_path, monkeypatch, autojump_clock, inline):
    table = "question,answer,email\n" + "".join(f"Who is {n}?,Me,{SECRET}\n" for n in range(20))
    monkeypatch.setitem(REPOSITORIES, "acme/table", {"train.csv": table})
    async with network() as (_, holders):
        with another_machine(tmp_path / "first", monkeypatch):
            member = await Member(tmp_path / "member", sharing(Path("acme/table"))).obtain(holders())
    (content,) = member.files().values()
    assert (b"Who is 7?" in content, SECRET.encode() in content) == (True, False)


async def test_the_options_in_a_card_apply_to_shared_data(tmp_path, monkeypatch, autojump_clock, inline):
    card = "---\nconfigs:\n- {config_name: default, data_files: train.csv, skiprows: [1]}\n---\n"
    table = f"question,answer\nWho?,{SECRET}\n" + "".join(f"Who is {n}?,Me\n" for n in range(20))
    monkeypatch.setitem(REPOSITORIES, "acme/table", {"README.md": card, "train.csv": table})
    async with network() as (_, holders):
        with another_machine(tmp_path / "first", monkeypatch):
            name = Path("acme/table")
            founder = await Member(tmp_path / "founder", sharing(name)).obtain(holders(), name)
    (content,) = founder.files().values()
    assert (b"Who is 7?" in content, SECRET.encode() in content) == (True, False)
