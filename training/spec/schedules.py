"""Expands a run's schedule into phases and merge points.

Progress is the fraction of inner steps taken. Each phase lasts until a given progress. It sets the
probability that a due exchange happens, the number of peers to pull from, and the number of merges, which are
evenly spaced with the last at the end of the phase.

``ScheduleSpec.preset`` describes the presets. ``early-dense`` merges most often while the weights move most.
``late-heavy`` follows arXiv 2507.06542, which finds that late communication matters most for local models.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import overload

from msgspec.structs import replace

from gossamer.training.spec.run_spec import RunSpec, SpecError, own_part
from gossamer.training.spec.sections import PHASE_MERGES_MAX, PhaseSpec, SchedulePreset

SPARSE = 0.2
"""Exchange probability in sparse phases (arXiv 2507.06542, R = 0.2)."""
DENSE_UNTIL = 0.5
THINNING = 5
"""Factor by which ``early-dense`` lengthens the merge interval after ``DENSE_UNTIL``."""


@dataclass(frozen=True, slots=True)
class EvenPoints(Sequence[float]):
    """Evenly spaced merge points that are too many to list."""

    total: int

    def __len__(self) -> int:
        return self.total

    @overload
    def __getitem__(self, index: int) -> float: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[float, ...]: ...
    def __getitem__(self, index: int | slice) -> float | tuple[float, ...]:
        numbers = range(1, self.total + 1)[index]
        return self._at(numbers) if isinstance(numbers, int) else tuple(map(self._at, numbers))

    def _at(self, number: int) -> float:
        return number / self.total


@dataclass(frozen=True, slots=True)
class LaterPoints(EvenPoints):
    """Those of a later plan: ``passed`` evenly spaced ones in the first ``share`` of the run, and then its own."""

    passed: int
    share: float
    own: Sequence[float]

    def _at(self, number: int) -> float:
        if number <= self.passed:
            return self.share * number / self.passed
        return 1 - (1 - self.share) * (1 - self.own[number - self.passed - 1])


@dataclass(frozen=True, slots=True)
class Schedule:
    """A run's phases, and the progress values at which merges are due, in ascending order."""

    phases: tuple[PhaseSpec, ...]
    merge_points: Sequence[float]

    @classmethod
    def of(cls, spec: RunSpec) -> Schedule:
        steps, every_steps = spec.train.steps, spec.exchange.every_steps
        if spec.plan:
            own, share, passed = cls.of(own_part(spec)), spec.first_step / steps, spec.plan.point
            later = tuple(replace(each, until=1 - (1 - share) * (1 - each.until)) for each in own.phases)
            return cls(later, LaterPoints(passed + len(own.merge_points), passed, share, own.merge_points))
        phases = spec.schedule.phases or _preset_phases(spec.schedule.preset, steps, every_steps)
        if spec.is_custom:
            # Each merge record then states the swarm's step, to within ``every_steps``.
            return cls(phases, EvenPoints(steps // every_steps))
        if spec.schedule.preset in ("every", "adaptive"):
            return cls(phases, EvenPoints(spec.even_merge_points))
        points: list[float] = []
        start = 0.0
        for phase in phases:
            length = phase.until - start
            points += [round(start + length * merge / phase.merges, 9) for merge in range(1, phase.merges)]
            points += [phase.until] * bool(phase.merges)
            start = phase.until
        return cls(phases, tuple(points))

    def fraction_at(self, point: int) -> float:
        """Return the place of a merge point, as a share of the steps."""
        points = self.merge_points
        return points[min(point, len(points)) - 1] if point and points else 0.0

    def at(self, progress: float) -> PhaseSpec:
        return next((phase for phase in self.phases if progress < phase.until), self.phases[-1])

    @property
    def exchanges(self) -> bool:
        return any(phase.probability for phase in self.phases)

    @property
    def peers_max(self) -> int:
        return max(phase.peers for phase in self.phases)


def check_fan_out(spec: RunSpec, nodes: int) -> None:
    peers, others = Schedule.of(spec).peers_max, max(nodes - 1, 1)
    if peers > others:
        raise SpecError(
            f"the run spec {spec.name} pulls from {peers} members at once, "
            f"but a swarm of {nodes} has only {others} other members",
            why="exchanges could never reach the number of peers that the spec asks for",
            fix=f"set peers = {others} in the phases of [schedule], or start at least {peers + 1} nodes",
        )


def _preset_phases(preset: SchedulePreset, steps: int, every_steps: int) -> tuple[PhaseSpec, ...]:
    def merges(length: float, spacing: int = 1) -> int:
        return max(1, min(PHASE_MERGES_MAX, round(length * steps / (spacing * every_steps))))

    match preset:
        case "early-dense":
            late = 1.0 - DENSE_UNTIL
            return (
                PhaseSpec(until=DENSE_UNTIL, probability=0.0, merges=merges(DENSE_UNTIL)),
                PhaseSpec(until=1.0, probability=0.0, merges=merges(late, THINNING)),
            )
        case "late-heavy":
            return PhaseSpec(until=0.9, probability=SPARSE), PhaseSpec(until=1.0, merges=1)
        case "window":
            return (
                PhaseSpec(until=0.45, probability=SPARSE),
                PhaseSpec(until=0.55),
                PhaseSpec(until=1.0, probability=SPARSE, merges=1),
            )
        case "final-only":
            return (PhaseSpec(until=1.0, probability=0.0, merges=1),)
        case "every" | "adaptive":
            return (PhaseSpec(until=1.0, probability=0.0, merges=merges(1.0)),)
        case _:
            return (PhaseSpec(until=1.0, merges=1),)


def is_final_point(merge_points: Sequence[float], point: int) -> bool:
    """Return whether a merge at ``point`` ends the run: it is the last one, and no step is scheduled after it."""
    return point >= len(merge_points) and tuple(merge_points[-1:]) == (1.0,)
