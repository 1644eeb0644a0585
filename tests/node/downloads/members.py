"""Simulated members that serve and download files."""

import contextlib
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import trio

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.network import LinkModel, SimNetwork, address_of, open_sim_network
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.home.disk import LocalDisk
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.gossip.world import IDENTITIES, RUN

SEEKER, ONE, OTHER = (identity.peer for identity in IDENTITIES[:3])


async def _run_inline[T](function: Callable[..., T], *args: object, **_: object) -> T:
    await trio.lowlevel.checkpoint()
    return function(*args)


def avoid_threads(monkeypatch) -> None:
    """Virtual time does not wait for threads."""
    monkeypatch.setattr(trio.to_thread, "run_sync", _run_inline)
    monkeypatch.setattr(trio.from_thread, "run_sync", lambda function, *arguments: function(*arguments))


class Member:
    """A run's folder and its store."""

    def __init__(self, home: Path, run: str = "run") -> None:
        self.run_folder = home / "runs" / run
        self.store = BlobStore(LocalDisk(self.run_folder), quota_bytes=1 << 20)
        self.folder = ModelFolder(self.run_folder, self.store)

    def is_complete(self, directory: Path) -> bool:
        """Return whether the folder has all weight files of ``directory`` and no partial files."""
        files = sorted(directory.glob("*.safetensors"))
        assert len(files) > 1
        return not list(self.folder.path.glob("*.part")) and all(
            (self.folder.path / file.name).read_bytes() == file.read_bytes() for file in files
        )


@contextlib.asynccontextmanager
async def network() -> AsyncIterator[tuple[SimNetwork, Callable[..., BaseProviders]]]:
    link = LinkModel(latency_s=0.02, bytes_per_s=1e6)
    async with (
        open_sim_network(random.Random(1), link=link, limits=DEFAULT_LIMITS) as sim,
        sim.open_host(SEEKER) as host,
    ):

        def holders(*peers: PeerId) -> BaseProviders:
            seeds = [PeerInfo(peer, (address_of(peer),)) for peer in peers]
            return BaseProviders(transport=host, seeds=seeds, run=RUN, agent="test", limits=DEFAULT_LIMITS)

        yield sim, holders


@contextlib.asynccontextmanager
async def serving(sim: SimNetwork, peer: PeerId, member: Member) -> AsyncIterator[None]:
    async with sim.open_host(peer) as host:
        BlobServer(transport=host, store=member.store, reputation=PeerReputation()).serve()
        yield
