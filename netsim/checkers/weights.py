"""The ``finite`` (S3) and ``hashes`` (S1) checkers: weights are always finite, and blobs match their hashes."""

import numpy as np
import torch

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import FOLDER, Blob
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode


class Finite(BaseChecker):
    """S3: live and global weights are finite. Checked periodically and after every write except an inner step."""

    name = "finite"
    every_s = 5.0

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        learner = trainer_of(node).learner

        def changing(values: torch.Tensor, /) -> None:
            if not all_finite(values):
                self.fail("a merge or a mix produced weights that are not finite", machine.number)

        def adopted(_: None, adoption: Adoption) -> None:
            if not all_finite(adoption.global_weights):
                self.fail("adopted global weights that are not finite", machine.number)

        self.hook(learner.add_change).before(lambda change, start=0: changing(change))
        self.hook(learner.write).before(lambda values: changing(values))
        self.hook(node.mode.merge_host.adopted).after(adopted)

    def check(self, now_s: float) -> None:
        for machine, node in self.running():
            if not all_finite(trainer_of(node).learner.read()):
                self.fail("the live weights are not finite", machine.number)


class Hashes(BaseChecker):
    """S1: fetched and stored blobs match their hashes, unless a disk fault damaged the file."""

    name = "hashes"

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._verified: dict[tuple[int, str], bytes] = {}
        """The last verified contents of each file. A file is hashed again only if its contents change."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:

        def fetched(blob: Blob, ref: BlobRef, *_: object, **__: object) -> None:
            if self.ref_of(bytes(blob.data)) != ref:
                self.fail(f"a fetch of blob {short_hash(ref.root)} returned the wrong bytes", machine.number)

        def got(data: Data, ref: BlobRef) -> None:
            if self.ref_of(bytes(data)) != ref:
                self.fail(
                    f"the store returned the wrong bytes for blob {short_hash(ref.root)}", machine.number
                )

        self.hook(node.fetcher.fetch_blob).after(fetched)
        self.hook(node.store.view).after(got)

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        self._check_files(machine)

    def finished(self, now_s: float) -> None:
        for machine in self.honest():
            self._check_files(machine)

    def _check_files(self, machine: MachineView) -> None:
        files = machine.disk.files_in(FOLDER)
        for path, data in files.items():
            if self._verified.get((machine.number, path)) is data:
                continue
            ref = self.ref_of(data) if data else None
            if ref is not None and path == f"{FOLDER}/{ref.root.hex()}-{ref.size}":
                self._verified[machine.number, path] = data
            elif path not in machine.disk.damaged:
                self.fail(f"{path} does not match the hash in its name", machine.number)
        for key in [key for key in self._verified if key[0] == machine.number and key[1] not in files]:
            del self._verified[key]


def all_finite(values: torch.Tensor) -> bool:
    return bool(np.isfinite(values.numpy()).all())
