"""Model weight files: linking local copies, fetching missing segments and serving them to peers.

Every file must match the spec, no segment is fetched twice, and no single failing peer, hub or disk can keep
a joining node from getting its model.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from gossamer.common.errors import DiskFull
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.node.base.base import pack_model
from gossamer.node.downloads import files as model_files
from gossamer.node.downloads import hub
from gossamer.node.downloads.fetch import HubSource, SegmentFetch
from gossamer.node.downloads.files import segments_of
from gossamer.training.models import pretrained as pretrained_module
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.models.pretrained import Pretrained
from tests.node.downloads.members import ONE, OTHER, Member, _run_inline, network, serving
from tests.training.tiny_models import save_model

SOURCE = HubSource("acme/tiny", "ab" * 20)
SEGMENT = 8192


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split a small model into many segments, and avoid threads, which virtual time does not wait for."""
    monkeypatch.setattr(pretrained_module, "SEGMENT_BYTES", SEGMENT)
    monkeypatch.setattr(model_files, "SEGMENT_BYTES", SEGMENT)
    monkeypatch.setattr(trio.to_thread, "run_sync", _run_inline)


@pytest.fixture
async def model(tmp_path: Path) -> tuple[Path, Pretrained]:
    """A model directory and its description."""
    directory = tmp_path / "model"
    save_model(directory, "llama", max_shard_size="40KB")
    return directory, await pack_model(directory, Pretrained.read(directory))


# --- local copies -----------------------------------------------------------------------------------------------------


async def test_local_files_are_linked_and_served(tmp_path: Path, model: tuple[Path, Pretrained]) -> None:
    directory, pretrained = model
    member = Member(tmp_path)
    await member.folder.fill_from_local(pretrained, own=directory, elsewhere=[])
    assert not member.folder.missing
    assert member.is_complete(directory)
    assert all(
        (member.folder.path / file.name).samefile(directory / file.name) for file in pretrained.weights
    )
    assert (member.folder.path / "tokenizer.json").is_file()
    for file in pretrained.weights:
        data = (directory / file.name).read_bytes()
        for segment in segments_of(file):
            assert member.store.holds(segment.ref)
            assert await member.store.get(segment.ref) == data[segment.start :][:SEGMENT]
    statistics = member.store.statistics()
    assert (statistics.bytes_held, statistics.bytes_in_memory) == (0, 0)


async def test_modified_file_is_no_longer_served(tmp_path: Path, model: tuple[Path, Pretrained]) -> None:
    directory, pretrained = model
    member = Member(tmp_path)
    await member.folder.fill_from_local(pretrained, own=directory, elsewhere=[])
    file = directory / pretrained.weights[0].name
    data = bytearray(file.read_bytes())
    data[SEGMENT + 5] ^= 1
    file.write_bytes(data)
    first, second = segments_of(pretrained.weights[0])[:2]
    assert await member.store.chunk(first.ref, 0)
    with pytest.raises(BlobMissing):
        await member.store.chunk(second.ref, 0)
    assert not member.store.holds(second.ref)


async def test_mismatching_local_file_is_named_in_the_error(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    _, pretrained = model
    save_model(tmp_path / "other", "llama", seed=1, max_shard_size="40KB")
    with pytest.raises(BaseError, match=r"other/model-0.*safetensors") as refused:
        await Member(tmp_path).folder.fill_from_local(pretrained, own=tmp_path / "other", elsewhere=[])
    assert "--base" in refused.value.fix


async def test_runs_of_one_home_share_their_files(tmp_path: Path, model: tuple[Path, Pretrained]) -> None:
    directory, pretrained = model
    earlier, later = Member(tmp_path), Member(tmp_path, "later")
    earlier.folder.path.mkdir(parents=True)
    for file in pretrained.weights:
        (earlier.folder.path / file.name).write_bytes((directory / file.name).read_bytes())
    await later.folder.fill_from_local(pretrained, own=None, elsewhere=[earlier.folder.path])
    name = pretrained.weights[0].name
    assert (later.folder.path / name).samefile(earlier.folder.path / name)
    (earlier.folder.path / name).unlink()
    assert later.is_complete(directory)


async def test_full_disk_is_reported_before_fetching(
    tmp_path: Path, model: tuple[Path, Pretrained], monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=1000))
    with pytest.raises(DiskFull, match=r"disk space.* 1000 B free"):
        await Member(tmp_path).folder.fill_from_local(model[1], own=None, elsewhere=[])


# --- from members -----------------------------------------------------------------------------------------------------


async def test_model_is_fetched_from_several_members_and_stored(
    autojump_clock: object, tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    one, other, newcomer = (Member(tmp_path / name) for name in ("one", "other", "newcomer"))
    for member in (one, other):
        await member.folder.fill_from_local(pretrained, own=directory, elsewhere=[])
    async with network() as (sim, holders), serving(sim, ONE, one), serving(sim, OTHER, other):
        await newcomer.folder.fill_from_local(pretrained, own=None, elsewhere=[])
        both = holders(ONE, OTHER)
        await SegmentFetch(newcomer.folder, both, None).run()
        assert newcomer.is_complete(directory)
        assert set(both.fetcher.bytes_fetched) == {ONE, OTHER}
        # The node now serves the model, and needs no peer after a restart.
        assert all(
            newcomer.store.holds(segment.ref) for file in pretrained.weights for segment in segments_of(file)
        )
    again = Member(tmp_path / "newcomer")
    await again.folder.fill_from_local(pretrained, own=None, elsewhere=[])
    assert not again.folder.missing


async def test_segments_fetched_before_a_crash_are_not_fetched_again(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    newcomer = Member(tmp_path)
    await newcomer.folder.fill_from_local(pretrained, own=None, elsewhere=[])
    wanted = newcomer.folder.missing
    for segment in wanted[::2]:
        data = (directory / segment.file).read_bytes()[segment.start :][:SEGMENT]
        assert await newcomer.folder.write_segment(segment, data)
        assert await newcomer.store.get(segment.ref) == data
    again = Member(tmp_path)
    await again.folder.fill_from_local(pretrained, own=None, elsewhere=[])
    assert again.folder.missing == wanted[1::2]


async def test_repair_does_not_write_through_a_hard_link(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    member, name = Member(tmp_path), pretrained.weights[0].name
    original = (directory / name).read_bytes()
    (directory / name).write_bytes(edited := bytes(8) + original[8:])
    member.folder.path.mkdir(parents=True)
    (member.folder.path / name).hardlink_to(directory / name)
    await member.folder.resume(pretrained.weights[0])
    (damaged,) = member.folder.missing
    assert await member.folder.write_segment(damaged, original[:SEGMENT])
    assert ((member.folder.path / name).read_bytes(), (directory / name).read_bytes()) == (original, edited)


async def test_only_damaged_segments_are_fetched(tmp_path: Path, model: tuple[Path, Pretrained]) -> None:
    directory, pretrained = model
    member = Member(tmp_path)
    member.folder.path.mkdir(parents=True)
    for file in pretrained.weights:
        data = bytearray((directory / file.name).read_bytes())
        if file == pretrained.weights[1]:
            data[SEGMENT] ^= 1
        (member.folder.path / file.name).write_bytes(data)
    await member.folder.fill_from_local(pretrained, own=None, elsewhere=[])
    (damaged,) = member.folder.missing
    assert (damaged.file, damaged.start) == (pretrained.weights[1].name, SEGMENT)
    assert not await member.folder.write_segment(damaged, bytes(damaged.ref.size))
    assert await member.folder.write_segment(
        damaged, (directory / damaged.file).read_bytes()[SEGMENT : 2 * SEGMENT]
    )
    assert member.is_complete(directory)


async def test_fetch_fails_without_a_reachable_source(
    autojump_clock: object, tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    newcomer = Member(tmp_path)
    await newcomer.folder.fill_from_local(model[1], own=None, elsewhere=[])
    async with network() as (_, holders):
        with trio.fail_after(200), pytest.raises(BaseError, match="could not be fetched") as given_up:
            await SegmentFetch(newcomer.folder, holders(ONE), None).run()
    assert given_up.value.why


# --- from the hub and from members ------------------------------------------------------------------------------------


async def _works(
    directory: Path, file: str, start: int, size: int, on_progress: Callable[[int], None]
) -> bytes:
    await trio.sleep(0.001)
    on_progress(size)
    return (directory / file).read_bytes()[start : start + size]


async def _is_silent(*_: object) -> bytes:
    await trio.sleep_forever()
    raise AssertionError


async def _refuses(*_: object) -> bytes:
    raise hub.HubError("no", why="it says so")


async def _has_another_model(*args: object) -> bytes:
    return bytes(args[3])  # type: ignore[call-overload,no-any-return]


def _breaks_half_way(segments: int) -> Callable[..., object]:
    left = [segments]

    async def read(directory: Path, *args: object) -> bytes:
        left[0] -= 1
        return await (_works(directory, *args) if left[0] >= 0 else _is_silent())  # type: ignore[arg-type]

    return read


@pytest.mark.parametrize(
    ("read", "members_needed"),
    [
        (_works, False),
        (_is_silent, True),
        (_refuses, True),
        (_has_another_model, True),
        (_breaks_half_way(4), True),
    ],
    ids=["works", "silent", "refuses", "another model", "breaks half-way"],
)
async def test_members_supply_what_the_hub_does_not(
    autojump_clock: object,
    tmp_path: Path,
    model: tuple[Path, Pretrained],
    monkeypatch: pytest.MonkeyPatch,
    read: Callable[..., object],
    members_needed: bool,
) -> None:
    directory, pretrained = model

    async def read_part(_name: str, _revision: str, *args: object, kind: str) -> object:
        return await read(directory, *args)  # type: ignore[misc]

    monkeypatch.setattr(hub, "read_part", read_part)
    one, newcomer = Member(tmp_path / "one"), Member(tmp_path / "newcomer")
    await one.folder.fill_from_local(pretrained, own=directory, elsewhere=[])
    await newcomer.folder.fill_from_local(pretrained, own=None, elsewhere=[])
    async with network() as (sim, holders), serving(sim, ONE, one):
        known = holders(ONE)
        with trio.fail_after(30):
            await SegmentFetch(newcomer.folder, known, SOURCE).run()
        assert newcomer.is_complete(directory)
        assert bool(known.fetcher.bytes_fetched) is members_needed
