"""Each member's training loss by step, at a resolution that falls as the run grows. No I/O."""

import bisect
from collections.abc import Iterator

import msgspec

from gossamer.node.status import NodeStatus

POINTS_MAX = 512
"""At this size, a curve is thinned to at most half as many points."""
CURVES_MAX = 64


class Points(msgspec.Struct):
    step: list[int] = []
    loss: list[float] = []


class LossCurve(Points):
    spacing: int = 1
    """The curve has at most one point in each interval of this many steps."""

    def add(self, step: int, loss: float) -> None:
        """Add a point. A lower step than before means that the member resumed from a checkpoint."""
        kept = bisect.bisect_right(self.step, step)
        del self.step[kept:], self.loss[kept:]
        if self.step and step // self.spacing == self.step[-1] // self.spacing:
            return
        self.step.append(step)
        self.loss.append(round(loss, 4) if abs(loss) >= 0.1 else float(f"{loss:.4g}"))
        if len(self.step) >= POINTS_MAX:
            while len(self.step) > POINTS_MAX // 2:
                self._double_spacing()

    def _double_spacing(self) -> None:
        self.spacing *= 2
        first: dict[int, tuple[int, float]] = {}
        for step, loss in zip(self.step, self.loss, strict=True):
            first.setdefault(step // self.spacing, (step, loss))
        self.step = [step for step, _ in first.values()]
        self.loss = [loss for _, loss in first.values()]


def losses_in(status: NodeStatus) -> Iterator[tuple[str, int, float]]:
    """Yield the peer id, the run's step and the training loss of each member that trains.

    Users' own programs have no common step, so theirs is used. No member can extend the axis of a run with a length.
    """
    reports = [] if status.pause else [(status.peer, status.step, status.loss)]
    reports += [
        (each.peer, each.step, each.loss)
        for each in status.peers
        if each.state == "alive" and each.phase != "paused"
    ]
    for peer, own_step, loss in reports:
        # A run that was cut short jumps to its last step.
        step = own_step if status.run_step is None else status.run_step
        if loss is not None and (
            status.is_custom or step < status.steps_total or own_step == status.steps_total
        ):
            yield peer, step, loss


def add_loss(curves: dict[str, LossCurve], peer: str, step: int, loss: float) -> None:
    """Add a point to the curve of ``peer``. Only the first CURVES_MAX members get a curve."""
    if peer in curves or len(curves) < CURVES_MAX:
        curves.setdefault(peer, LossCurve()).add(step, loss)
