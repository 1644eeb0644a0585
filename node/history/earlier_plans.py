"""What a run had behind it when its present plan began. Views add it to the present plan's figures. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from gossamer.node.history.loss_curves import LossCurve, Points, add_loss
from gossamer.node.rules.plans import changes_of, credit_before
from gossamer.node.status import CurvePoint, HeldOutCurve
from gossamer.training.spec.earlier import EarlierMember
from gossamer.training.spec.follows import Change
from gossamer.training.spec.run_spec import RunSpec


@dataclass(slots=True)
class EarlierPlans:
    """The changes and the credit are in the spec, so all members agree on them. The rest is what this node has seen."""

    changes: Sequence[Change] = ()
    members: Mapping[str, EarlierMember] = field(default_factory=dict)
    curves: dict[str, LossCurve] = field(default_factory=dict)
    held_out: list[CurvePoint] = field(default_factory=list)
    marks: list[int] = field(default_factory=list)
    """The places of the changes in the curves, which count members' own steps."""
    steps: dict[str, int] = field(default_factory=dict)
    """Each member's own steps."""
    loss_at_start: float | None = None

    @classmethod
    def of(cls, spec: RunSpec) -> EarlierPlans:
        return cls(changes_of(spec), {each.peer: each for each in credit_before(spec)})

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
    def last_mark(self) -> int:
        return self.marks[-1] if self.marks else 0

    def credit_of(self, peer: str) -> EarlierMember:
        return self.members.get(peer) or EarlierMember(peer, "", 0, 0)

    def loss_before(self, own: float | None) -> float | None:
        """Return the loss before training, given the loss with which the present plan began."""
        return self.loss_at_start if self.changes else own

    def add(
        self, curves: Mapping[str, Points], held_out: Sequence[CurvePoint], own: str, own_steps: int
    ) -> None:
        """Append the next plan, in which the member ``own`` has taken at least ``own_steps``."""
        steps = {peer: curve.step[-1] for peer, curve in curves.items() if curve.step}
        steps[own] = max(steps.get(own, 0), own_steps)
        self.curves, self.held_out = self.whole_curves(curves), self._whole_points(held_out)
        self.marks.append(self.last_mark + max(1, *steps.values(), *(point.step for point in held_out)))
        self.steps |= {peer: self.steps.get(peer, 0) + count for peer, count in steps.items()}

    def whole_curves(self, curves: Mapping[str, Points]) -> dict[str, LossCurve]:
        whole = {
            peer: LossCurve([*each.step], [*each.loss], each.spacing) for peer, each in self.curves.items()
        }
        for peer, curve in curves.items():
            for step, loss in zip(curve.step, curve.loss, strict=True):
                add_loss(whole, peer, self.last_mark + step, loss)
        return whole

    def whole_held_out(self, curve: HeldOutCurve | None) -> HeldOutCurve | None:
        if not self.changes or not (curve or self.held_out):
            return curve
        curve = curve or HeldOutCurve(points=[], best=None, sample_size=0, rising=False)
        best = curve.best and replace(curve.best, step=self.last_mark + curve.best.step)
        if best and not best.height:  # It is from an earlier plan.
            best = next((point for point in self.held_out if point.loss == best.loss), best)
        points = self._whole_points([point for point in curve.points if point.height or self.marks])
        return replace(curve, points=points, best=best) if points else None

    def _whole_points(self, points: Sequence[CurvePoint]) -> list[CurvePoint]:
        return [*self.held_out, *(replace(point, step=self.last_mark + point.step) for point in points)]
