"""Two hosts that exchange a base model."""

import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

import torch

from gossamer.common.limits import Limits
from gossamer.gossip.blobs.store import BlobStore
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.node.base.base import files_ref, weights_ref
from gossamer.node.base.base_source import BaseSource
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.p2p.transport import Transport
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec
from tests.gossip.world import IDENTITIES, RUN, MemoryDisk

LIMITS = Limits()
OURS, THEIRS = (identity.peer for identity in IDENTITIES[:2])


class Holder:
    """A node's blob store and its sources for the base model."""

    def __init__(self, transport: Transport, path: Path | None, bootstrap: tuple[str, ...] = ()) -> None:
        self.store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
        self.transport = transport
        self.bootstrap = bootstrap
        self.path = path

    def source(self) -> BaseSource:
        holders = BaseProviders(
            transport=self.transport,
            seeds=parse_bootstrap(self.bootstrap, LIMITS),
            run=RUN,
            agent="test",
            limits=LIMITS,
        )
        return BaseSource(path=self.path, store=self.store, providers=holders)

    async def obtain(self, spec: RunSpec) -> tuple[Pretrained, dict[str, torch.Tensor]]:
        """Obtain the base model as the daemon does."""
        source = self.source()
        files, weights = files_ref(spec), weights_ref(spec)
        assert files is not None
        assert weights is not None
        pretrained = await source.pretrained(files, spec)
        return pretrained, await source.weights(weights, pretrained.shapes(), pretrained)


@contextlib.asynccontextmanager
async def two_hosts() -> AsyncIterator[tuple[Transport, Transport]]:
    link = LinkModel(latency_s=0.02, bytes_per_s=20e6)
    async with (
        open_sim_network(random.Random(1), link=link, limits=LIMITS) as network,
        network.open_host(OURS) as ours,
        network.open_host(THEIRS) as theirs,
    ):
        yield ours, theirs
