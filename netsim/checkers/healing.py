"""The base class of the checkers that measure how long a swarm takes to recover."""

from typing import ClassVar

from gossamer.netsim.checkers.base import BaseChecker, ReportFailure, WorldView


class HealingChecker(BaseChecker):
    """Tolerates a breach of its usual limit if the trouble is seen to end within ``healing_s_max``."""

    metric: ClassVar[str]

    def __init__(self, world: WorldView, report: ReportFailure, healing_s_max: float) -> None:
        super().__init__(world, report)
        self._healing_s_max = healing_s_max
        self._longest_s: float | None = None
        self._breach = ""

    def may_still_heal(self, trouble_s: float) -> bool:
        """Note that the current trouble has lasted for ``trouble_s``, and return whether that is tolerated."""
        self._longest_s = max(self._longest_s or 0.0, trouble_s)
        return trouble_s < self._healing_s_max

    def note_trouble(self, trouble_s: float, breach: str = "") -> None:
        """``breach`` describes the trouble once it has exceeded the usual limit."""
        self._breach = breach
        if not self.may_still_heal(trouble_s):
            self.report_breach()

    def report_breach(self) -> None:
        """Call this when a fault begins, because a restart may end a stall that would have lasted for good."""
        if self._breach:
            self.fail(self._breach)

    def finished(self, now_s: float) -> None:
        self.check(now_s)
        self.report_breach()

    def summary(self) -> dict[str, float]:
        return {} if self._longest_s is None else {self.metric: self._longest_s}
