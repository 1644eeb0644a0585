"""A run's changes of plan, and the figures of the runs that changes with earlier versions have replaced. No I/O."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from gossamer.node.history.loss_curves import LossCurve, Points, add_loss
from gossamer.node.rules.plans import (
    changes_of,
    credit_before,
    founding_changes,
    holds_out_alike,
)
from gossamer.node.status import CurvePoint, HeldOutCurve
from gossamer.training.spec.earlier import EarlierMember
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import RunSpec


@dataclass(slots=True)
class EarlierPlans:
    """The changes and the credit are in the spec, so all members agree on them. The rest is what this node has seen."""

    spec: RunSpec | None = None
    """The present plan."""
    changes: Sequence[Change] = ()
    """Only those that have founded a new run."""
    members: Mapping[str, EarlierMember] = field(default_factory=dict)
    curves: dict[str, LossCurve] = field(default_factory=dict)
    held_out: list[CurvePoint] = field(default_factory=list)
    steps: dict[str, int] = field(default_factory=dict)
    """Each member's own steps."""
    loss_at_start: float | None = None

    @classmethod
    def of(cls, spec: RunSpec) -> EarlierPlans:
        return cls(spec, founding_changes(spec), {each.peer: each for each in credit_before(spec)})

    @property
    def tokens(self) -> int:
        return sum(each.tokens for each in self.members.values())

    @property
    def merges(self) -> int:
        return self.changes[-1].merges if self.changes else 0

    @property
    def epochs(self) -> float:
        return self.changes[-1].epochs if self.changes else 0.0

    @property
    def last_step(self) -> int:
        return self.changes[-1].step if self.changes else 0

    @property
    def all_changes(self) -> Sequence[Change]:
        return changes_of(self.spec) if self.spec else self.changes

    def credit_of(self, peer: str) -> EarlierMember:
        return self.members.get(peer) or EarlierMember(peer, "", 0, 0)

    def loss_before(self, own: float | None) -> float | None:
        """Return the loss before training, given the loss with which the present plan began."""
        if self.spec and not holds_out_alike(self.spec):
            return None
        return self.loss_at_start if self.changes else own

    def add(
        self,
        first_step: int,
        curves: Mapping[str, Points],
        held_out: Sequence[CurvePoint],
        own: Mapping[str, int],
    ) -> None:
        """Append the plan that began at ``first_step``. ``own`` has the least number of steps that this member took."""
        end = min((each.step for each in self.changes if each.step > first_step), default=first_step)
        steps = {peer: curve.step[-1] for peer, curve in curves.items() if curve.step}
        steps |= {peer: max(steps.get(peer, 0), count) for peer, count in own.items()}
        self.curves = self._joined(curves, lambda step: min(first_step + step, end))
        self.held_out += [replace(point, step=min(first_step + point.step, end)) for point in held_out]
        self.steps |= {peer: self.steps.get(peer, 0) + count for peer, count in steps.items()}

    def whole_curves(self, curves: Mapping[str, Points]) -> dict[str, LossCurve]:
        return self._joined(curves, lambda step: self.last_step + step)

    def _joined(self, curves: Mapping[str, Points], place: Callable[[int], int]) -> dict[str, LossCurve]:
        whole = {
            peer: LossCurve([*each.step], [*each.loss], each.spacing) for peer, each in self.curves.items()
        }
        for peer, curve in curves.items():
            for step, loss in zip(curve.step, curve.loss, strict=True):
                add_loss(whole, peer, place(step), loss)
        return whole

    def whole_held_out(self, curve: HeldOutCurve | None) -> HeldOutCurve | None:
        if not self.changes or not (curve or self.held_out):
            return curve
        curve = curve or HeldOutCurve(points=[], best=None, sample_size=0, rising=False)
        best = curve.best and replace(curve.best, step=self.last_step + curve.best.step)
        if best and not best.height:  # It is from an earlier plan.
            best = next((point for point in self.held_out if point.loss == best.loss), best)
        later = [each for each in curve.points if each.height or self.steps]
        points = [*self.held_out, *(replace(each, step=self.last_step + each.step) for each in later)]
        return replace(curve, points=points, best=best) if points else None
