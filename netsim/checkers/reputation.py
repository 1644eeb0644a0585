"""The ``honest-not-banned`` checker: the reputation system never mistakes an honest member for an attacker."""

from collections.abc import Callable
from typing import Any

from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView
from gossamer.node.peers.block_list import BY_OPERATOR
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId

BYZANTINE_OFFENCES = (
    "hash",
    "signature",
    "malformed",
    "equivocation",
    "non-finite",
    "shape",
    "false-evidence",
    "oversized",
    "wrong-run",
)
"""Offences that an honest member never commits, however bad its network, its disk or its luck."""


class HonestNotBanned(BaseChecker):
    """No honest member bans another, or blames it for an offence that only faulty or malicious code commits."""

    name = "honest-not-banned"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._flushers: dict[int, Callable[[], None]] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        reputation = node.contact.reputation
        pending: list[tuple[PeerId, Any]] = []

        def flush() -> None:
            while pending:
                peer, entry = pending.pop()
                self._check(machine, peer, entry.last_problem)

        def on_lookup(peer: PeerId) -> Callable[[Any], None]:
            # The caller records the offence in the entry after this call, so it is checked at the next flush.
            flush()
            return lambda entry: pending.append((peer, entry))

        self.hook(reputation.entry_for).before(on_lookup)
        reputation.on_ban(lambda peer, problem: self._banned(machine, peer, problem))
        self._flushers[machine.number] = flush

    def check(self, now_s: float) -> None:
        for flush in self._flushers.values():
            flush()
        for machine, node in self.running():
            for peer, reason in node.contact.reputation.block_list.items():
                if self.is_honest(peer) and reason != BY_OPERATOR:
                    self.fail(f"blocks honest {peer}: {reason}", machine.number)

    def _check(self, machine: MachineView, peer: PeerId, problem: str) -> None:
        if self.is_honest(peer) and problem.partition(":")[0] in BYZANTINE_OFFENCES:
            self.fail(f"blames honest {peer}: {problem}", machine.number)

    def _banned(self, machine: MachineView, peer: PeerId, problem: str) -> None:
        if self.is_honest(peer):
            self.fail(f"bans honest {peer}: {problem}", machine.number)
