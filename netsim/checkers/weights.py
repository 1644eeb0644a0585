"""The ``finite`` (S3) and ``hashes`` (S1) checkers: weights are always finite, and blobs match their hashes."""

from __future__ import annotations

import numpy as np
import torch

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import FOLDER, Shard
from gossamer.gossip.messages import ShardRef
from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, short
from gossamer.netsim.checkers.contributions import name_of
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.node.weights.merge_host import Adoption
from gossamer.training.outer.rebasing import Anchor, Origin


class Finite(Watcher):
    """S3: the live and global weights never contain a NaN or an infinity.

    They are checked periodically, and after every write other than an inner step.
    """

    name = "finite"
    every_s = 5.0

    def attach(self, machine: Machine, node: GossipNode) -> None:
        trainer = node.trainer

        def added(_: None, fragment: int | None, delta: torch.Tensor) -> None:
            if not all_finite(delta) or not all_finite(trainer.read(fragment)):
                self.fail("a mix left weights that are not finite", machine.number)

        def written(_: None, values: torch.Tensor) -> None:
            if not all_finite(values):
                self.fail("weights that are not finite were written", machine.number)

        def rebased(_: None, start: int, anchor: Anchor, base: Origin | None) -> None:
            if not all_finite(trainer.read()[start : start + len(anchor)]):
                self.fail("a merge left weights that are not finite", machine.number)

        def adopted(_: None, adoption: Adoption) -> None:
            if not all_finite(adoption.anchor):
                self.fail("adopted global weights that are not finite", machine.number)

        self.hook(trainer.add).after(added)
        self.hook(trainer.write).after(written)
        self.hook(trainer.rebase).after(rebased)
        self.hook(node.merge_host.adopted).after(adopted)

    def look(self, now_s: float) -> None:
        for machine, node in self.running():
            if not all_finite(node.trainer.read()):
                self.fail("the live weights are not finite", machine.number)


class Hashes(Watcher):
    """S1: fetched and stored blobs match their hashes, unless a disk fault damaged the file."""

    name = "hashes"

    def __init__(self, world: World, report: Report) -> None:
        super().__init__(world, report)
        self._verified: dict[tuple[int, str], bytes] = {}
        """The last verified contents of each file. A file is hashed again only if its contents change."""

    def attach(self, machine: Machine, node: GossipNode) -> None:

        def fetched(shard: Shard, ref: ShardRef, *_: object, **__: object) -> None:
            if name_of(bytes(shard.data)) != ref:
                self.fail(f"a fetch of blob {short(ref.root)} returned the wrong bytes", machine.number)

        def got(data: Data, ref: ShardRef) -> None:
            if name_of(bytes(data)) != ref:
                self.fail(f"the store returned the wrong bytes for blob {short(ref.root)}", machine.number)

        self.hook(node.fetcher.fetch_shard).after(fetched)
        self.hook(node.store.view).after(got)

    def ended(self, machine: Machine, node: GossipNode, how: str) -> None:
        self._check_files(machine)

    def finished(self, now_s: float) -> None:
        for machine in self.honest():
            self._check_files(machine)

    def _check_files(self, machine: Machine) -> None:
        files = machine.disk.files_in(FOLDER)
        for path, data in files.items():
            if self._verified.get((machine.number, path)) is data:
                continue
            ref = name_of(data) if data else None
            if ref is not None and path == f"{FOLDER}/{ref.root.hex()}-{ref.size}":
                self._verified[machine.number, path] = data
            elif path not in machine.disk.damaged:
                self.fail(f"{path} does not match the hash in its name", machine.number)
        for key in [key for key in self._verified if key[0] == machine.number and key[1] not in files]:
            del self._verified[key]


def all_finite(values: torch.Tensor) -> bool:
    return bool(np.isfinite(values.numpy()).all())
