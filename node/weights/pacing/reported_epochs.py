"""Before recipe 5, ends a run with shared data once its members report that they have read its epochs. No I/O.

The number of members of such a run is unknown in advance. Each member therefore converts what all of them read
into steps of the schedule, and skips ahead if that is further than its own steps. The run's progress remains the median
of the members' reports, and the learning rate follows it. With ``swarm_epochs_max``, a sequence counts for less
while more members train.

Only members of full weight are counted, and none for more than a multiple of the voters' median speed. Otherwise one
false report could end the run.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterable

from gossamer.node.estimates.time_remaining import STEPS_PER_S_MIN
from gossamer.node.progress.readings import Reading
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

READING_LEAD_AMONG_FRIENDS = 100
"""A friend's reading counts toward the epochs with at most this many times the median speed."""


class ReportedEpochs:
    """One member's count of the reading. ``sequences`` is the size of an epoch."""

    def __init__(self, spec: RunSpec, sequences: int) -> None:
        self._batch = StepPlan.of(spec.train).sequences
        self._epochs_for = spec.epochs_for
        self._sequences = sequences
        self._lead_max = (
            spec.rules.reading_lead_among_strangers if spec.merge.newcomers else READING_LEAD_AMONG_FRIENDS
        )
        self._total = spec.train.steps
        self._counted: dict[PeerId, float] = {}
        """For each member, the sequences that it had read when first seen, plus those counted since."""
        self._updated_s = 0.0
        self.step = 0.0
        """The step of the schedule that the reading amounts to."""
        self.steps_per_s = 0.0

    def update(
        self,
        readings: Iterable[Reading],
        *,
        reached_step: float,
        now_s: float,
        newcomers: Collection[str] = (),
    ) -> None:
        """Count what has been read since the last call. The run is known to be at ``reached_step`` or later."""
        readings = list(readings)
        training = [each for each in readings if each.steps_per_s > STEPS_PER_S_MIN]
        speeds = [each.steps_per_s for each in training]
        of_voters = [each.steps_per_s for each in training if each.peer not in newcomers]
        speed_max = self._lead_max * statistics.median_low(of_voters or speeds or [0.0])
        allowed = speed_max * self._batch * (now_s - self._updated_s)
        counted, added = {}, 0.0
        for peer, claim, steps_per_s, age_s in readings:
            read = claim.read + min(steps_per_s, speed_max) * self._batch * age_s
            before = self._counted.get(peer, read)
            counted[peer] = min(max(before, read), before + allowed)
            added += counted[peer] - before
        self._counted, self._updated_s = counted, now_s
        speeds = [min(speed, speed_max) for speed in speeds]
        epochs = self._epochs_for(sum(speeds) / max(speeds) if speeds else 1.0)
        steps_per_sequence = self._total / (epochs * self._sequences)
        self.step = min(self._total, max(self.step + added * steps_per_sequence, reached_step))
        self.steps_per_s = sum(speeds) * self._batch * steps_per_sequence
