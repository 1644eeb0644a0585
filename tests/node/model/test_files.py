"""A model's files of weights: linked where they lie here already, fetched piece by piece where not, served to others.

Goal: whichever way a file came, it is the one that the run names; what was fetched once is not fetched again; and no
single holder, hub or disk can keep a newcomer from its model.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TypeVar

import pytest
import trio

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs.manifests import ShardMissing
from gossamer.gossip.blobs.server import ShardServer
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.reputation import PeerLedger
from gossamer.netsim.world.network import LinkModel, SimNetwork, address_of, open_sim_network
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model import files as model_files
from gossamer.node.model import hub
from gossamer.node.model.base import pack_model
from gossamer.node.model.fetch import HubSource, ModelFetch
from gossamer.node.model.files import ModelFolder, pieces_of
from gossamer.node.model.providers import Holders
from gossamer.p2p.transport import PeerId, PeerRecord
from gossamer.training.models import pretrained as pretrained_module
from gossamer.training.models.base_weights import BaseError
from gossamer.training.models.pretrained import Pretrained
from tests.gossip.world import IDENTITIES, RUN
from tests.training.tiny_models import save_model

SEEKER, ONE, OTHER = (identity.peer for identity in IDENTITIES[:3])
SOURCE = HubSource("somebody/tiny", "ab" * 20)
PIECE = 8192

T = TypeVar("T")


async def _at_once(function: Callable[..., T], *args: object, **_: object) -> T:
    await trio.lowlevel.checkpoint()
    return function(*args)


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many pieces of a small model; and no threads, for which virtual time does not wait."""
    monkeypatch.setattr(pretrained_module, "PIECE_BYTES", PIECE)
    monkeypatch.setattr(model_files, "PIECE_BYTES", PIECE)
    monkeypatch.setattr(trio.to_thread, "run_sync", _at_once)


@pytest.fixture
async def model(tmp_path: Path) -> tuple[Path, Pretrained]:
    """A directory, and how a spec names it."""
    directory = tmp_path / "model"
    save_model(directory, "llama", max_shard_size="40KB")
    return directory, await pack_model(directory, Pretrained.read(directory))


class Member:
    """A run's folder and its store."""

    def __init__(self, home: Path, run: str = "run") -> None:
        self.run_folder = home / "runs" / run
        self.store = ShardStore(LocalDisk(self.run_folder), quota_bytes=1 << 20)
        self.folder = ModelFolder(self.run_folder, self.store)

    def is_whole(self, directory: Path) -> bool:
        """Whether all weights of ``directory`` are in the folder, and nothing unfinished."""
        files = sorted(directory.glob("*.safetensors"))
        assert len(files) > 1
        return not list(self.folder.path.glob("*.part")) and all(
            (self.folder.path / file.name).read_bytes() == file.read_bytes() for file in files
        )


@contextlib.asynccontextmanager
async def network() -> AsyncIterator[tuple[SimNetwork, Callable[..., Holders]]]:
    link = LinkModel(latency_s=0.02, bytes_per_s=1e6)
    async with (
        open_sim_network(random.Random(1), link=link, limits=DEFAULT_LIMITS) as made,
        made.open_host(SEEKER) as host,
    ):

        def holders(*peers: PeerId) -> Holders:
            told = [PeerRecord(peer, (address_of(peer),)) for peer in peers]
            return Holders(transport=host, told=told, run=RUN, agent="test", limits=DEFAULT_LIMITS)

        yield made, holders


@contextlib.asynccontextmanager
async def serving(made: SimNetwork, peer: PeerId, member: Member) -> AsyncIterator[None]:
    async with made.open_host(peer) as host:
        ShardServer(transport=host, store=member.store, ledger=PeerLedger()).serve()
        yield


# --- what lies here already -------------------------------------------------------------------------------------------


async def test_files_of_ones_own_are_linked_and_served(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    member = Member(tmp_path)
    await member.folder.take(pretrained, own=directory, elsewhere=[])
    assert not member.folder.missing
    assert member.is_whole(directory)
    assert all((member.folder.path / file.name).is_symlink() for file in pretrained.weights)
    assert (member.folder.path / "tokenizer.json").is_file()
    for file in pretrained.weights:
        data = (directory / file.name).read_bytes()
        for piece in pieces_of(file):
            assert member.store.holds(piece.ref)
            assert await member.store.get(piece.ref) == data[piece.start :][:PIECE]
    statistics = member.store.statistics()
    assert (statistics.bytes_held, statistics.bytes_in_memory) == (0, 0)


async def test_a_file_that_was_changed_is_served_no_more(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    member = Member(tmp_path)
    await member.folder.take(pretrained, own=directory, elsewhere=[])
    file = directory / pretrained.weights[0].name
    data = bytearray(file.read_bytes())
    data[PIECE + 5] ^= 1
    file.write_bytes(data)
    first, second = pieces_of(pretrained.weights[0])[:2]
    assert await member.store.chunk(first.ref, 0)
    with pytest.raises(ShardMissing):
        await member.store.chunk(second.ref, 0)
    assert not member.store.holds(second.ref)


async def test_another_model_of_ones_own_is_named(tmp_path: Path, model: tuple[Path, Pretrained]) -> None:
    _, pretrained = model
    save_model(tmp_path / "other", "llama", seed=1, max_shard_size="40KB")
    with pytest.raises(BaseError, match=r"other/model-0.*safetensors") as refused:
        await Member(tmp_path).folder.take(pretrained, own=tmp_path / "other", elsewhere=[])
    assert "leave --base out" in refused.value.fix


async def test_runs_of_one_home_share_their_files(tmp_path: Path, model: tuple[Path, Pretrained]) -> None:
    directory, pretrained = model
    earlier, later = Member(tmp_path), Member(tmp_path, "later")
    earlier.folder.path.mkdir(parents=True)
    for file in pretrained.weights:
        (earlier.folder.path / file.name).write_bytes((directory / file.name).read_bytes())
    await later.folder.take(pretrained, own=None, elsewhere=[earlier.folder.path])
    name = pretrained.weights[0].name
    assert (later.folder.path / name).samefile(earlier.folder.path / name)
    (earlier.folder.path / name).unlink()
    assert later.is_whole(directory)


async def test_a_full_disk_is_told_before_anything_is_fetched(
    tmp_path: Path, model: tuple[Path, Pretrained], monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = model_files.shutil.disk_usage(tmp_path)
    monkeypatch.setattr(model_files.shutil, "disk_usage", lambda _: usage._replace(free=1000))
    with pytest.raises(BaseError, match=r"no room .* 1000 B are free"):
        await Member(tmp_path).folder.take(model[1], own=None, elsewhere=[])


# --- from members -----------------------------------------------------------------------------------------------------


async def test_it_comes_from_several_members_and_is_kept(
    autojump_clock: object, tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    one, other, newcomer = (Member(tmp_path / name) for name in ("one", "other", "newcomer"))
    for member in (one, other):
        await member.folder.take(pretrained, own=directory, elsewhere=[])
    async with network() as (made, holders), serving(made, ONE, one), serving(made, OTHER, other):
        await newcomer.folder.take(pretrained, own=None, elsewhere=[])
        both = holders(ONE, OTHER)
        await ModelFetch(newcomer.folder, both, None).run()
        assert newcomer.is_whole(directory)
        assert both.givers == {ONE, OTHER}
        # Whoever has fetched it serves it, and needs nobody after a restart.
        assert all(
            newcomer.store.holds(piece.ref) for file in pretrained.weights for piece in pieces_of(file)
        )
    again = Member(tmp_path / "newcomer")
    await again.folder.take(pretrained, own=None, elsewhere=[])
    assert not again.folder.missing


async def test_what_came_before_a_crash_is_not_fetched_again(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    newcomer = Member(tmp_path)
    await newcomer.folder.take(pretrained, own=None, elsewhere=[])
    wanted = newcomer.folder.missing
    for piece in wanted[::2]:
        data = (directory / piece.file).read_bytes()[piece.start :][:PIECE]
        assert await newcomer.folder.keep(piece, data)
        assert await newcomer.store.get(piece.ref) == data
    again = Member(tmp_path)
    await again.folder.take(pretrained, own=None, elsewhere=[])
    assert again.folder.missing == wanted[1::2]


async def test_of_a_damaged_file_only_the_damage_is_fetched(
    tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    directory, pretrained = model
    member = Member(tmp_path)
    member.folder.path.mkdir(parents=True)
    for file in pretrained.weights:
        data = bytearray((directory / file.name).read_bytes())
        if file == pretrained.weights[1]:
            data[PIECE] ^= 1
        (member.folder.path / file.name).write_bytes(data)
    await member.folder.take(pretrained, own=None, elsewhere=[])
    (damaged,) = member.folder.missing
    assert (damaged.file, damaged.start) == (pretrained.weights[1].name, PIECE)
    assert not await member.folder.keep(damaged, bytes(damaged.ref.size))
    assert await member.folder.keep(damaged, (directory / damaged.file).read_bytes()[PIECE : 2 * PIECE])
    assert member.is_whole(directory)


async def test_without_anybody_it_is_given_up(
    autojump_clock: object, tmp_path: Path, model: tuple[Path, Pretrained]
) -> None:
    newcomer = Member(tmp_path)
    await newcomer.folder.take(model[1], own=None, elsewhere=[])
    async with network() as (_, holders):
        with trio.fail_after(200), pytest.raises(BaseError, match="could not be fetched") as given_up:
            await ModelFetch(newcomer.folder, holders(ONE), None).run()
    assert given_up.value.why


# --- from the hub and from members ------------------------------------------------------------------------------------


async def _works(directory: Path, file: str, start: int, size: int, came: Callable[[int], None]) -> bytes:
    await trio.sleep(0.001)
    came(size)
    return (directory / file).read_bytes()[start : start + size]


async def _is_silent(*_: object) -> bytes:
    await trio.sleep_forever()
    raise AssertionError


async def _refuses(*_: object) -> bytes:
    raise hub.HubError("no", why="it says so")


async def _has_another_model(*args: object) -> bytes:
    return bytes(args[3])  # type: ignore[call-overload,no-any-return]


def _breaks_half_way(pieces: int) -> Callable[..., object]:
    left = [pieces]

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
async def test_members_bring_what_the_hub_does_not(
    autojump_clock: object,
    tmp_path: Path,
    model: tuple[Path, Pretrained],
    monkeypatch: pytest.MonkeyPatch,
    read: Callable[..., object],
    members_needed: bool,
) -> None:
    directory, pretrained = model

    async def read_part(_name: str, _revision: str, *args: object) -> object:
        return await read(directory, *args)  # type: ignore[misc]

    monkeypatch.setattr(hub, "read_part", read_part)
    one, newcomer = Member(tmp_path / "one"), Member(tmp_path / "newcomer")
    await one.folder.take(pretrained, own=directory, elsewhere=[])
    await newcomer.folder.take(pretrained, own=None, elsewhere=[])
    async with network() as (made, holders), serving(made, ONE, one):
        known = holders(ONE)
        with trio.fail_after(30):
            await ModelFetch(newcomer.folder, known, SOURCE).run()
        assert newcomer.is_whole(directory)
        assert bool(known.givers) is members_needed
