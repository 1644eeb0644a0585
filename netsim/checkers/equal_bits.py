"""The ``equal-bits`` checker: members that hold the same merge record hold bit-identical global weights."""

from collections import OrderedDict
from itertools import pairwise

import torch
from blake3 import blake3

from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, short_hash
from gossamer.netsim.checkers.contributions import RECORDS_TRACKED
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.outer.model_hash import BLOCKS
from gossamer.training.spec.run_spec import RunSpec


class EqualBits(BaseChecker):
    """S2: the global weights of a record are bit-identical wherever and whenever they are adopted, held or reported."""

    name = "equal-bits"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._hashes: OrderedDict[bytes, tuple[bytes, int]] = OrderedDict()
        """Record hash -> (hash of the global weights, first machine to hold them)."""
        self._held: dict[int, Adoption] = {}
        self._reported: dict[int, object] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        self._held.pop(machine.number, None)

        def adopted(_: None, adoption: Adoption) -> None:
            self._held[machine.number] = adoption
            self._compare(
                machine, adoption.record_hash, hash_of(node.spec, adoption.global_weights), "adopted"
            )

        self.hook(node.mode.merge_host.adopted).after(adopted)

    def check(self, now_s: float) -> None:
        for machine, node in self.running():
            report = node.mode.merges.last
            if report is not None and self._reported.get(machine.number) is not report:
                self._reported[machine.number] = report
                self._compare(
                    machine, bytes.fromhex(report.record), bytes.fromhex(report.weights_hash), "reports"
                )

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        """Check that the global weights were not modified after they were adopted."""
        self._check_held(machine, node)

    def finished(self, now_s: float) -> None:
        self.check(now_s)
        for machine, node in self.running():
            self._check_held(machine, node)

    def _check_held(self, machine: MachineView, node: WeightsNode) -> None:
        adoption = self._held.get(machine.number)
        if adoption is not None and node.mode.merge_host.state is adoption.state:
            self._compare(machine, adoption.record_hash, hash_of(node.spec, adoption.global_weights), "holds")

    def _compare(self, machine: MachineView, record: bytes, weights: bytes, what: str) -> None:
        first, by = self._hashes.setdefault(record, (weights, machine.number))
        if first != weights:
            self.fail(
                f"{what} {short_hash(weights)} for record {short_hash(record)},"
                f" but machine {by} has {short_hash(first)}",
                machine.number,
            )
        while len(self._hashes) > RECORDS_TRACKED:
            self._hashes.popitem(last=False)


def hash_of(spec: RunSpec, weights: torch.Tensor) -> bytes:
    """Return the hash that nodes report: BLAKE3 of the fp32 values or, with shards, of their blocks' hashes."""
    data = weights.numpy().tobytes()
    if spec.model_shards > 1:
        ends = sorted({4 * (len(weights) * block // BLOCKS) for block in range(BLOCKS + 1)})
        data = b"".join(blake3(data[start:stop]).digest() for start, stop in pairwise(ends))
    return blake3(data).digest()
