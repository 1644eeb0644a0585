"""Responds to each point of the held-out curve: notes the good merges, and reports and repairs a spike.

A repair is a rollback to the last good merge that also halves the learning rate. Friends vote for it, and in a run with
stewards, a steward's node orders it. A node acts only on a point that it has just measured, never on a stored one,
because the others may have repaired the run while it was away.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence

import structlog

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.rules.record import rate_factor
from gossamer.gossip.messages import REPAIRS_MAX, BlobRef
from gossamer.node.curve.spikes import SpikeWatch
from gossamer.node.curve.warning import is_diverging, rise_warning
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.rules.plans import changes_of, last_undoable
from gossamer.node.weights.defense.kept_merges import KeptMerges
from gossamer.node.weights.defense.rollback import Rollbacks

log = structlog.get_logger()


class SpikeResponse:
    """A plain run has no ``rollbacks``.

    ``initial_loss()`` returns the held-out loss before any training, and ``loss_of(results)`` measures a stored merge.
    """

    def __init__(
        self,
        node: Node[Mode],
        recorder: CurveRecorder,
        chain: MergeChain,
        rollbacks: Rollbacks | None,
        *,
        initial_loss: Callable[[], float | None],
        loss_of: Callable[[Sequence[BlobRef]], Awaitable[float]],
    ) -> None:
        self._node = node
        self._stewardship = node.contact.stewardship
        self._recorder = recorder
        self._chain = chain
        self._rollbacks = rollbacks
        self._initial_loss = initial_loss
        self._loss_of = loss_of
        self._logged: bool | None = None
        """Whether the logged warning was about a divergence, or None if there is no warning."""

    async def run(self) -> None:
        seen = self._recorder.curve.spikes
        while True:
            while self._recorder.curve.spikes is seen:
                await self._recorder.measured.wait()
            seen = self._recorder.curve.spikes
            if self._rollbacks:
                await self._rollbacks.kept.approve(seen.good_heights)
                if seen.diverged_points == 1:
                    await self._find_last_good(self._rollbacks.kept, seen)
                self._rollbacks.request_repair(is_needed=self._needs_repair)
            self._log_once()

    async def _find_last_good(self, kept: KeptMerges, spikes: SpikeWatch) -> None:
        """Points can be hours apart, so a merge that was kept since the last good point may be good too."""
        assert spikes.latest is not None
        for height in kept.unmeasured_before(spikes.latest.height):
            with contextlib.suppress(GossamerError, OSError):
                if (results := kept.results_at(height)) and spikes.is_good(await self._loss_of(results)):
                    return await kept.approve(range(height, height + 1))

    @property
    def _is_outdated(self) -> bool:
        """True from a rollback until the next point."""
        return self._recorder.curve.spikes.rollback_height != self._chain.current_round.rollback_height

    @property
    def _needs_repair(self) -> bool:
        curve = self._recorder.curve
        has_repairs_left = self._chain.current_round.repairs < REPAIRS_MAX
        return has_repairs_left and curve.spikes.has_diverged and not (curve.is_complete or self._is_outdated)

    @property
    def _is_diverging(self) -> bool:
        return is_diverging(self._recorder.curve) and bool(self._problem)

    @property
    def _problem(self) -> str:
        curve = self._recorder.curve
        if curve.is_complete:
            return rise_warning(curve, initial=self._initial_loss())
        if self._is_outdated:
            return ""
        return rise_warning(curve, initial=self._initial_loss(), remedy=self._remedy())

    def problems(self, learning_problem: str) -> list[str]:
        """Combine the warning with the one about the training loss, so that a spike is reported once."""
        if self._is_diverging:
            return [self._problem]
        if learning_problem and self._recorder.curve.spikes.diverged_points and not self._is_outdated:
            # Weights that explode can stop the merges, and so the points that would confirm the spike.
            learning_problem = f"{learning_problem}    {self._way_back}".rstrip()
        return [learning_problem, self._problem]

    def _log_once(self) -> None:
        """The summary at the end shows the warning too, so only a divergence before that interrupts a terminal."""
        problem, is_urgent = self._problem, self._is_diverging and not self._recorder.curve.is_complete
        if problem and self._logged != self._is_diverging:
            (log.warning if is_urgent else log.info)("problem", text=problem)
        self._logged = self._is_diverging if problem else None

    def _remedy(self) -> str:
        height = self._last_good_height
        if self._stewardship.has_stewards and not self._stewardship.is_steward:
            if self._needs_repair:
                return "A steward's node repairs the run once it is online and measures the same."
            return "Only a steward can return the run to an earlier merge."
        if height and self._rollbacks and self._rollbacks.is_repairing:
            if self._stewardship.has_stewards or len(self._chain.current_round.members) == 1:
                return f"The run returns to merge {height}, and goes on at half the rate."
            return (
                f"This node votes to return to merge {height} and to halve the rate, which happens once most of the"
                " members that train measure the same. To see the votes: gossamer merge rollback"
            )
        return f"{self._way_back}    {self._lower_rate_advice()}".lstrip()

    @property
    def _last_good_height(self) -> int | None:
        return self._rollbacks.kept.last_good_height if self._rollbacks else None

    @property
    def _way_back(self) -> str:
        height = self._last_good_height
        if last_undoable(self._node.spec) and not height:
            return "To return to the weights from before the change of plan: gossamer train change --undo"
        return f"To return to the last good merge: gossamer merge rollback {height}" if height else ""

    def _lower_rate_advice(self) -> str:
        curve = self._recorder.curve
        if changes_of(self._node.spec):
            return "To lower the rate: gossamer train change --learning-rate RATE"
        if curve.best is None or curve.best.point.height not in curve.spikes.good_heights:
            return "To lower the rate, start a new run with --learning-rate"
        factor = rate_factor(self._chain.current_round.repairs + 1)
        return (
            "To go on at a lower rate, stop all members and run: gossamer train continue rest.toml --remaining"
            f" --which best --learning-rate {factor * self._node.spec.optimizer.learning_rate:.2g}"
        )
