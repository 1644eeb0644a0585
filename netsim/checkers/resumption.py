"""The ``resumption`` checker: members that are together again train, without any command."""

from gossamer.netsim.checkers.base import BaseChecker, ReportFailure, WorldView, is_fault_free

IDLE_S_MAX = 900.0


class Resumption(BaseChecker):
    """While the liveness phase has no fault, and two members have steps left, one of them soon takes a step."""

    name = "resumption"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._steps: list[int] = []
        self._stepped_s = 0.0

    def check(self, now_s: float) -> None:
        nodes = [node for _, node in self.running() if node.options.trains]
        steps = [node.mode.trainer.step for node in nodes]
        is_over = any(node.mode.has_final_merge() for node in nodes)
        has_work = not is_over and sum(step < self.world.spec.train.steps for step in steps) >= 2
        if steps != self._steps or not (has_work and self.world.core and is_fault_free(self.world, now_s, 0)):
            self._steps, self._stepped_s = steps, now_s
        elif now_s - self._stepped_s > IDLE_S_MAX:
            self.fail(f"{len(nodes)} connected members have taken no step for {IDLE_S_MAX:.0f} s")
            self._stepped_s = now_s
