"""A founder stops serving records that its files no longer have. Nothing else about files stops a run."""

import contextlib
import os
import shutil
from types import SimpleNamespace

import pytest
from msgspec import structs

from gossamer.gossip.blobs.manifests import Blob
from gossamer.node.downloads.files import segment_hashes, segments_of
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.node.runs.run_options import OPTIONS_FILE, RunOptions
from gossamer.node.shared_data.listing import ListedFile, Listing, listing_ref
from gossamer.node.shared_data.provenance import Provenance, unshared_additions
from gossamer.training.data.documents import DataError
from tests.node.downloads.members import ONE, network, serving
from tests.node.shared_data.members import Member, sharing, write

pytestmark = pytest.mark.usefixtures("inline")

ROWS = "".join(f"Where is box {n}?,In the attic.,Shelf {n},{n}@example.org\n" for n in range(30))
TABLE = "question,answer,context,email\n" + ROWS
SECRET = "How does the safe open?,With swordfish.,,\n"


@pytest.fixture
def data(tmp_path):
    return write(tmp_path / "mine", {"a.csv": TABLE + SECRET, "b.csv": TABLE.replace("box", "bag")})


@pytest.fixture
async def start(tmp_path, data, inline):
    """Found a run, and return the call that starts its founder again."""
    spec = sharing(data)

    async def start(*arguments, **options):
        async with network() as (_, holders):
            return await Member(tmp_path / "home", spec).obtain(holders(), *arguments, **options)

    await start(data)
    return start


EDITS = {
    "a row is deleted": lambda data: write(data, {"a.csv": TABLE}),
    "a file is deleted": lambda data: (data / "a.csv").unlink(),
    "all rows are deleted": lambda data: write(data, {"a.csv": "", "b.csv": ""}),
    "a word is replaced": lambda data: write(
        data, {"a.csv": TABLE + SECRET.replace("swordfish", "XXXXXXXXX")}
    ),
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
async def test_edited_files_stop_the_start_until_the_old_records_are_chosen(
    autojump_clock, start, data, edit
):
    copy = (await start(data)).run_folder / "data"
    edit(data)
    for path in (data, None, data.with_name("gone")):
        with pytest.raises(DataError, match="differs from the data") as refused:
            await start(path)
    assert all(text in refused.value.fix for text in ("--share-data", str(copy)))
    assert b"swordfish" in b"".join((await start(copy)).files().values())


async def test_a_cleaned_copy_and_a_newly_ignored_column_count_as_changes(
    autojump_clock, start, data, tmp_path
):
    with pytest.raises(DataError, match="differs from the data"):
        await start(write(tmp_path / "clean", {"a.csv": TABLE}))
    with pytest.raises(DataError, match="differs from the data"):
        await start(data, ("ignore=context",))


HARMLESS = {
    "touched": lambda data: os.utime(data / "a.csv", (1, 1)),
    "renamed": lambda data: (data / "a.csv").rename(data / "c.csv"),
    "removed": shutil.rmtree,
    "unplugged": lambda data: (shutil.rmtree(data), data.mkdir()),
    "ignored column edited": lambda data: write(data, {"a.csv": TABLE.replace("example", "other") + SECRET}),
    "damaged file added": lambda data: write(data, {"c.parquet": "damaged"}),
    "photo added": lambda data: write(data, {"a.png": b"\x89PNG\0\0\0"}),
}


@pytest.mark.parametrize("change", HARMLESS.values(), ids=HARMLESS)
async def test_the_same_records_or_none_do_not_stop_the_run(autojump_clock, start, data, change):
    files = (await start(data)).files()
    change(data)
    assert (await start(data)).files() == files


async def test_added_files_are_named_and_never_stop_the_run(autojump_clock, start, data, log_entries):
    files = (await start(data)).files()
    write(data, {"c.csv": TABLE.replace("box", "key")})
    moved = data.rename(data.with_name("moved"))
    for path in (moved, None):
        log_entries.clear()
        assert (await start(path)).files() == files
        (warning,) = (entry for entry in log_entries if entry["log_level"] == "warning")
        assert f"files were added to {moved}" in warning["event"]
        assert f"--share-data --data {moved}" in warning["fix"]
    write(moved, {"a.csv": TABLE})
    with pytest.raises(DataError, match="differs from the data"):
        await start()


async def test_files_that_another_source_shares_are_no_additions(autojump_clock, start, data):
    founder = await start(write(data, {"c.csv": TABLE.replace("box", "key")}))
    runs, shared = founder.run_folder.parent, founder.spec.shared_data
    assert unshared_additions(runs, shared, founder.spec) == data
    known, other = Provenance.of(runs, shared), structs.replace(shared, listing="0" * 64)
    structs.replace(known, files=known.added).store(runs, other)
    assert (
        unshared_additions(runs, shared, SimpleNamespace(shared_sources=[(shared, 0.5), (other, 0.5)]))
        is None
    )


async def test_a_note_without_hashes_of_files_gets_them_at_the_next_start(autojump_clock, start, data):
    founder = await start(data)
    runs, shared = founder.run_folder.parent, founder.spec.shared_data
    structs.replace(Provenance.of(runs, shared), files=frozenset()).store(runs, shared)
    await start(data)
    assert (await start(write(data, {"c.csv": TABLE.replace("box", "key")}))).files() == founder.files()


async def test_moved_files_are_followed(autojump_clock, start, data):
    await start(moved := data.rename(data.with_name("moved")))
    write(moved, {"a.csv": TABLE})
    with pytest.raises(DataError, match="moved differs"):
        await start()


async def test_settings_for_other_runs_and_a_friends_data_stop_nothing(autojump_clock, start, data, tmp_path):
    other, columns = write(tmp_path / "other", {"a.csv": TABLE}), ("text=email",)
    founder = await start(other, columns, NodeConfig(data_path=other, columns=columns))
    async with network() as (sim, holders), serving(sim, ONE, founder):
        for text in (TABLE, TABLE + "Who?,Me.,,\n"):
            friend = Member(tmp_path / "friend", founder.spec)
            await friend.obtain(holders(ONE), write(other, {"a.csv": text}), (), NodeConfig(data_path=other))
            assert friend.files() == founder.files()


async def test_a_trainer_that_restarts_does_not_end_a_running_node(autojump_clock, start, data):
    founder = await start(data)
    write(data, {"a.csv": TABLE})
    async with network() as (_, holders):
        await founder.obtain(holders(), data)
    assert founder.store.holds(listing_ref(founder.spec.shared_data))


@pytest.fixture
def whole(tmp_path, data):
    """Return the call that stores a run of the whole file ``a.csv`` in a home, and returns its member."""
    file, spec = data / "a.csv", sharing(data)
    size = file.stat().st_size
    listing = Listing(
        (ListedFile(split="train", format=".csv", size=size, segments=segment_hashes(file, size)),)
    )
    ref = Blob.of(listing.to_bytes()).ref
    pinned = structs.replace(
        spec.shared_data, size_bytes=size, listing=ref.root.hex(), listing_bytes=ref.size
    )
    spec = with_shared_data(spec, pinned)

    async def stored(home, *, is_founder=False):
        member = Member(tmp_path / home, spec)
        await member.store.put(listing.to_bytes(), owner="base", sync=True)
        write(member.run_folder, {OPTIONS_FILE: RunOptions(spec_file="ab" * is_founder).to_bytes()})
        member.is_serving = lambda: member.store.holds(segments_of(listing.local_files[0])[0].ref)
        return member

    return stored


@pytest.mark.parametrize("is_founder", [True, False])
async def test_whole_files_are_shared_unless_their_founder_has_edited_them(
    autojump_clock, data, whole, is_founder
):
    write(data, {".gitignore": "a.csv\n"})
    async with network() as (_, holders):
        member = await whole("home", is_founder=is_founder)
        await member.obtain(holders(), data, share_whole_files=True)
        assert member.files() == {"train-00000.csv": (TABLE + SECRET).encode()}
        write(data, {"a.csv": TABLE})
        restarted = await whole("home", is_founder=is_founder)
        with pytest.raises(DataError, match="differs") if is_founder else contextlib.nullcontext():
            await restarted.obtain(holders(), data, share_whole_files=True)
    assert restarted.is_serving() != is_founder


async def test_no_member_sends_whole_files_until_it_is_told_to(autojump_clock, data, whole, log_entries):
    async with network() as (sim, holders):
        founder = await (await whole("founder", is_founder=True)).obtain(holders(), data)
        (warning,) = (entry for entry in log_entries if entry["log_level"] == "warning")
        assert all(choice in warning["fix"] for choice in ("--share-whole-files", "--share-data"))
        async with serving(sim, ONE, founder):
            with pytest.raises(DataError, match="could not be fetched") as refused:
                await (await whole("friend")).obtain(holders(ONE))
            assert "--share-whole-files" in refused.value.fix
            await founder.obtain(holders(), data, share_whole_files=True)
            friend = await (await whole("friend")).obtain(holders(ONE))
    assert (friend.files(), friend.is_serving()) == (founder.files(), False)
