"""Runs that share data, and members that obtain it."""

from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import LoadedConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.planning.data_files import data_spec, inspect_location
from gossamer.node.planning.shared_data import DataToShare
from gossamer.node.shared_data.location import shared_location
from gossamer.node.shared_data.source import DataSource
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import NO_COLUMNS
from gossamer.training.inner.tasks import load_data
from gossamer.training.spec.run_spec import run_id, spec_from_fields


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder


def sharing(data, columns=NO_COLUMNS):
    to_share = DataToShare.of(data)
    location = DataLocation(to_share.path, columns=columns)
    summary = inspect_location(location)
    source = data_spec(summary).__struct_config__.tag
    spec = spec_from_fields({"name": "a", "data": {"source": source}}, origin="")
    return to_share.pinned_in(spec, location, summary)


class Member:
    def __init__(self, home, spec):
        self.spec, self.home = spec, Home.at(home)
        self.run_folder = self.home.run_folder(run_id(spec))
        self.store = BlobStore(LocalDisk(self.run_folder), quota_bytes=1 << 20)

    async def obtain(self, providers, path=None, columns=(), configured=None, **settings):
        await self.store.load()
        source = DataSource(
            spec=self.spec,
            shared=self.spec.shared_data,
            path=path,
            home=self.home,
            store=self.store,
            providers=providers,
            config=NodeConfig(data_path=path, columns=columns, **settings),
            configured=configured and LoadedConfig(configured, {}),
        )
        await source.download(await source.listing())
        return self

    def files(self):
        return {file.name: file.read_bytes() for file in (self.run_folder / "data").iterdir()}

    def corpus(self):
        return contents(load_data(self.spec, shared_location(self.run_folder, self.spec)))


def contents(corpus):
    return corpus.train.tobytes(), corpus.held_out.tobytes()
