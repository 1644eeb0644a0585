"""Nothing but the trained and the held-out records reaches a friend's home, or an export."""

from pathlib import Path

import pytest
import torch
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.gossip.blobs.store import BlobStore
from gossamer.netsim.world.determinism import SimClock
from gossamer.node.base.base import pack_model, spec_based_on
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.planning.step_time import StepTime
from gossamer.node.shared_data.location import shared_location
from gossamer.node.shared_data.source import DataSource
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.data.shards import documents
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import canonical_bytes, load_run_spec, run_id
from tests.cli.commands.data.marked_data import LAYOUTS, LEARNED, MarkedData, readable
from tests.conftest import deterministic_run
from tests.node.downloads.members import ONE, avoid_threads, network, serving
from tests.training.tiny_models import CHATML, edit_json, save_model

NEW = ("train", "new", "run.toml", "--share-data", "--lora", "--context=128", "--steps=20")


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    save_model(folder := tmp_path_factory.mktemp("models") / "base", "llama", chat=CHATML)
    edit_json(folder / "config.json", max_position_embeddings=128)
    return folder


@pytest.fixture(autouse=True)
def _untimed(monkeypatch):
    monkeypatch.setattr(
        "gossamer.node.planning.length.step_time", lambda *_: StepTime(0.5, "cpu", is_timed=True)
    )


class Member:
    def __init__(self, home, spec):
        self.home, self.spec, self.folder = home, spec, home.run_folder(run_id(spec))
        self.disk = LocalDisk(self.folder)
        self.store = BlobStore(self.disk, quota_bytes=1 << 24)

    async def obtain(self, providers, paths):
        await self.disk.write_atomic(SPEC_FILE, canonical_bytes(self.spec))
        for (shared, _), path in zip(self.spec.shared_sources, paths, strict=True):
            source = DataSource(
                spec=self.spec,
                shared=shared,
                path=path,
                home=self.home,
                store=self.store,
                providers=providers,
            )
            await source.download(await source.listing())


def share(gossamer, home, base, paths, *options) -> Member:
    """Found a run, and return a member in the home ``friend``, with its data downloaded."""
    done = gossamer(*NEW, f"--model={base}", *(f"--data={path}" for path in paths), *options)
    assert done.code == ExitCode.OK, done.err
    spec = trio.run(spec_based_on, load_run_spec(Path("run.toml")), base)
    founder, friend = Member(home, spec), Member(Home.at(Path("friend")), spec)

    async def join():
        async with network() as (sim, holders):
            await founder.obtain(holders(), paths)
            async with serving(sim, ONE, founder):
                await friend.obtain(holders(ONE), [None] * len(paths))

    with pytest.MonkeyPatch.context() as monkeypatch, deterministic_run(0):
        avoid_threads(monkeypatch)
        trio.run(join, clock=SimClock())
    return friend


def everything_in(*paths: str) -> bytes:
    found = [each for path in map(Path, paths) for each in (path, *path.rglob("*"))]
    return b"\n".join(
        bytes(each) + (readable(each.read_bytes()) if each.is_file() else b"") for each in found
    )


@pytest.mark.parametrize(
    ("layout", "is_large"),
    [*((each, False) for each in LAYOUTS), ("chats", True), ("wiki", True), ("csv", True)],
)
def test_a_friend_gets_no_marker(gossamer, home, base, monkeypatch, layout, is_large):
    if is_large:
        monkeypatch.setattr(documents, "TOKENIZED_WHOLE_BYTES_MAX", 0)
    data = MarkedData(seed=2 * list(LAYOUTS).index(layout) + is_large)
    share(gossamer, home, base, [data.write(layout, Path())])
    received = everything_in("friend")
    assert LEARNED.encode() in received
    assert data.marker.encode() not in received


def test_a_mixture_leaves_no_marker_in_an_export_or_a_continued_run(gossamer, home, base):
    data = MarkedData(seed=100)
    paths = [data.write(layout, Path()) for layout in ("csv", "chats", "wet")]
    friend = share(gossamer, home, base, paths, "--mix=2,1,1", f"--columns=ignore={data.marker}")

    async def train():
        spec, packed = friend.spec, await pack_model(base, Pretrained.read(base))
        await ModelFolder(friend.folder, friend.store).fill_from_local(packed, own=None, elsewhere=[base])
        await friend.store.put(packed.to_bytes(), owner="base", sync=True)
        location, cpu = shared_location(friend.folder, spec), torch.device("cpu")
        task = LanguageTask(spec, packed, location, part=None, seed=b"s", device=cpu, folder=base)
        trainer = Trainer(spec, task, run=run_id(spec), peer="friend")
        trainer.run_slice(1)
        await Checkpoints(friend.disk).save(trainer.step, trainer.save())

    trio.run(train)
    Home.at(Path("friend")).remember_run(run_id(friend.spec))
    for command in (("export", "--which=live", "--out=tuned"), ("train", "continue", "more.toml")):
        done = gossamer(*command, "--home=friend")
        assert done.code == ExitCode.OK, done.err
    assert "[earlier]" in Path("more.toml").read_text()
    assert "from the founder" in Path("tuned/README.md").read_text()
    assert data.marker.encode() not in everything_in("friend", "tuned", "more.toml")
    more = f"--data={data.write('parquet', Path())}"
    done = gossamer("train", "continue", "new.toml", more, "--share-data", "--home=friend")
    assert load_run_spec(Path("new.toml")).shared_data.fitted_to == 128, done.err
    (waiting,) = Path("friend/runs/.shared").glob("*/")
    assert data.marker.encode() not in everything_in(waiting, "new.toml")
