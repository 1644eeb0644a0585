"""Gives each run of a world its own checkers, to which the machines in other runs appear to be off."""

from collections.abc import Callable
from typing import Any, ClassVar, cast

from gossamer.netsim.checkers.base import Checker, MachineView, ReportFailure, WorldView
from gossamer.training.spec.run_spec import RunSpec, run_id


class _InRun:
    """Stands for a world or a machine, as the checkers of the run ``spec`` see it."""

    def __init__(self, seen: Any, spec: RunSpec) -> None:
        self._seen, self.spec = seen, spec
        self._machines: list[_InRun] = []

    def __getattr__(self, name: str) -> Any:
        is_hidden = name in ("weights_node", "wanted") and run_id(self._seen.spec) != run_id(self.spec)
        return None if is_hidden else getattr(self._seen, name)

    @property
    def machines(self) -> list[_InRun]:
        self._machines += [_InRun(each, self.spec) for each in self._seen.machines[len(self._machines) :]]
        return self._machines


class ByRun:
    """Implements ``Checker``. Only the latest run is expected to make progress, and the core must end up in it."""

    name: ClassVar[str] = "follows"

    def __init__(
        self, world: WorldView, report: ReportFailure, build: Callable[[WorldView], list[Checker]]
    ) -> None:
        self._world, self._report, self._build = world, report, build
        self._runs: dict[bytes, tuple[WorldView, list[Checker]]] = {}

    def _of(self, spec: RunSpec) -> tuple[WorldView, list[Checker]]:
        if (run := run_id(spec)) not in self._runs:
            view = cast(WorldView, _InRun(self._world, spec))
            self._runs[run] = view, self._build(view)
        return self._runs[run]

    @property
    def _latest(self) -> RunSpec:
        specs = [self._world.spec, *(each.spec for each in self._world.machines if each.wanted)]
        return max(specs, key=lambda spec: (spec.follows.rank, run_id(spec)) if spec.follows else (0, b""))

    def started(self, machine: MachineView) -> None:
        view, checkers = self._of(machine.spec)
        vars(view.machines[machine.number])["disk"] = machine.disk  # A move replaces it.
        for checker in checkers:
            checker.started(view.machines[machine.number])

    def stopped(self, machine: MachineView, how: str) -> None:
        view, checkers = self._of(machine.spec)
        for checker in checkers:
            checker.stopped(view.machines[machine.number], how)

    def sample(self, now_s: float) -> None:
        for checker in self._of(self._latest)[1]:
            checker.sample(now_s)

    def finished(self, now_s: float) -> None:
        for number in self._world.core:
            if run_id(self._world.machines[number].spec) != run_id(self._latest):
                self._report(self.name, "has not followed the change of plan", number)
        for checker in self._of(self._latest)[1]:
            checker.finished(now_s)

    def summary(self) -> dict[str, float]:
        summaries = (checker.summary() for checker in self._of(self._latest)[1])
        return {"plans": float(len(self._runs))} | {
            name: value for each in summaries for name, value in each.items()
        }
