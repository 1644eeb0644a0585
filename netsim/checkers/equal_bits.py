"""The checker ``equal-bits``: members that hold the same record hold the same anchor, bit for bit."""

from __future__ import annotations

from collections import OrderedDict

import torch
from blake3 import blake3

from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, short
from gossamer.netsim.checkers.contributions import RECORDS_KEPT
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.node.weights.merge_host import Adoption


class EqualBits(Watcher):
    """S2: whoever takes, holds or reports the anchor of one record has the same bits, in every life."""

    name = "equal-bits"
    every_s = 5.0

    def __init__(self, world: World, report: Report) -> None:
        super().__init__(world, report)
        self._hashes: OrderedDict[bytes, tuple[bytes, int]] = OrderedDict()
        """Record hash -> hash of the anchor, and the machine that was first to hold it."""
        self._held: dict[int, Adoption] = {}
        self._reported: dict[int, object] = {}

    def attach(self, machine: Machine, node: GossipNode) -> None:
        """See each anchor that is taken, and found again after a restart."""
        self._held.pop(machine.number, None)

        def adopted(_: None, adoption: Adoption) -> None:
            self._held[machine.number] = adoption
            self._compare(machine, adoption.record_hash, hash_of(adoption.anchor), "took")

        self.after(node.merge_host, "adopted", adopted)

    def look(self, now_s: float) -> None:
        """What nodes report of their last merge."""
        for machine, node in self.running():
            report = node.merges.last
            if report is not None and self._reported.get(machine.number) is not report:
                self._reported[machine.number] = report
                self._compare(
                    machine, bytes.fromhex(report.record), bytes.fromhex(report.weights_hash), "reports"
                )

    def ended(self, machine: Machine, node: GossipNode, how: str) -> None:
        """Whether the anchor was left alone since it was taken."""
        self._check_held(machine, node)

    def finished(self, now_s: float) -> None:
        """The same of all that still run."""
        self.look(now_s)
        for machine, node in self.running():
            self._check_held(machine, node)

    def _check_held(self, machine: Machine, node: GossipNode) -> None:
        adoption = self._held.get(machine.number)
        if adoption is not None and node.merge_host.state is adoption.state:
            self._compare(machine, adoption.record_hash, hash_of(adoption.anchor), "holds")

    def _compare(self, machine: Machine, record: bytes, weights: bytes, what: str) -> None:
        first, by = self._hashes.setdefault(record, (weights, machine.number))
        if first != weights:
            self.fail(
                f"{what} {short(weights)} for record {short(record)}, machine {by} {short(first)}",
                machine.number,
            )
        while len(self._hashes) > RECORDS_KEPT:
            self._hashes.popitem(last=False)


def hash_of(weights: torch.Tensor) -> bytes:
    """The hash by which nodes report weights: BLAKE3 of the little-endian fp32 values."""
    return blake3(weights.numpy().tobytes()).digest()
