"""The ``shared-head`` checker: members that can reach each other do not stay on different branches."""

from gossamer.netsim.checkers.base import ReportFailure, WorldView, is_fault_free, short_hash
from gossamer.netsim.checkers.healing import HealingChecker

APART_S_MAX = 240.0
"""Enough to reconnect, to wait out an absent voter, and to repair a fork."""
TRANSFERS_PER_REPAIR = 48
"""A branch's weights have the size of 16 updates. They cross the slowest link once for each of up to three forks."""


class SharedHead(HealingChecker):
    """While the liveness phase has no fault, all running members soon have one head, also those outside the core."""

    name = "shared-head"
    metric = "heads_apart_s"

    def __init__(self, world: WorldView, report: ReportFailure, healing_s_max: float) -> None:
        super().__init__(world, report, healing_s_max)
        self._apart_since_s: dict[int, float] = {}

    def check(self, now_s: float) -> None:
        if self.world.core and is_fault_free(self.world, now_s, 0):
            self._compare_heads(now_s)
        else:
            self._apart_since_s.clear()
            self.report_breach()

    def _compare_heads(self, now_s: float) -> None:
        mergers = {machine.number: node.mode.merger for machine, node in self.running()}
        first = min(mergers, default=0)
        self._apart_since_s = {
            number: self._apart_since_s.get(number, now_s)
            for number, merger in mergers.items()
            if merger.head != mergers[first].head
        }
        apart_s = now_s - min(self._apart_since_s.values(), default=now_s)
        breach = ""
        if apart_s and apart_s > APART_S_MAX + TRANSFERS_PER_REPAIR * self.transfer_s():
            heads = (
                f"{number} {each.head_height}:{short_hash(each.head)}" for number, each in mergers.items()
            )
            breach = f"connected members have had different heads for {apart_s:.0f} s: {', '.join(heads)}"
        self.note_trouble(apart_s, breach)
