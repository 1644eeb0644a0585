"""Detects a loss spike, and finds the merges before it that are worth returning to. No I/O.

A spike is a rise of both the held-out loss and the training loss that is large and lasts. Overfitting raises only the
held-out loss, and a stretch of hard data raises only the training loss.
"""

import msgspec
from msgspec.structs import replace

from gossamer.node.status import CurvePoint

FAR_NATS, FAR_SHARE = 0.5, 0.1
"""A loss is far above another if the difference exceeds both this many nats and this fraction of the lower one."""
GOOD_SHARE = 0.2
"""A merge is good if its loss exceeds the lowest one by at most this fraction of a far rise."""
LASTING_POINTS, LASTING_STEPS = 3, 50
"""A far rise must last for this many points and steps, because most spikes end by themselves."""


def far_rise(loss: float) -> float:
    return max(FAR_NATS, FAR_SHARE * loss)


def _is_far_above(loss: float | None, reference: float | None) -> bool:
    return loss is not None and reference is not None and loss - reference > far_rise(reference)


class SpikeWatch(msgspec.Struct, frozen=True, kw_only=True):
    """What the points of the curve show since the last rollback."""

    rollback_height: int = 0
    lowest: CurvePoint | None = None
    latest: CurvePoint | None = None
    training_before: float | None = None
    """The lowest training loss at any point that was the lowest so far."""
    training: float | None = None
    """The training loss at the latest point. Both are None if it is unknown."""
    good_from: int = 0
    good_until: int = -1
    """The heights of the first and the last point in the latest streak of good ones."""
    far_points: int = 0
    """How many of the latest points in a row are far above ``lowest``."""
    far_since_step: int = 0
    diverged_points: int = 0
    """How many of those in a row also had a far higher training loss."""

    def restarted(self, rollback_height: int) -> SpikeWatch:
        """Forget the held-out losses, which later merges cannot be compared with."""
        return SpikeWatch(rollback_height=rollback_height, training_before=self.training_before)

    def with_point(self, point: CurvePoint, training: float | None) -> SpikeWatch:
        watch = replace(self, latest=point, training=training)
        if self.lowest is None or point.loss < self.lowest.loss:
            known = [loss for loss in (self.training_before, training) if loss is not None]
            watch = replace(watch, lowest=point, training_before=min(known, default=None))
        assert watch.lowest is not None
        if _is_far_above(point.loss, watch.lowest.loss):
            return replace(
                watch,
                far_points=self.far_points + 1,
                far_since_step=self.far_since_step if self.far_points else point.step,
                diverged_points=self.diverged_points + 1
                if _is_far_above(training, self.training_before)
                else 0,
            )
        if watch.is_good(point.loss):
            is_streak = self.latest is not None and self.latest.height == self.good_until < point.height
            watch = replace(
                watch, good_from=self.good_from if is_streak else point.height, good_until=point.height
            )
        return replace(watch, far_points=0, diverged_points=0)

    @property
    def rise(self) -> float:
        return self.latest.loss - self.lowest.loss if self.latest and self.lowest else 0.0

    def is_good(self, loss: float) -> bool:
        return self.lowest is not None and loss - self.lowest.loss <= GOOD_SHARE * far_rise(self.lowest.loss)

    @property
    def good_heights(self) -> range:
        """Merges that were not measured count as good if they lie between two good points."""
        return range(self.good_from, self.good_until + 1)

    @property
    def stays_far(self) -> bool:
        """True if the held-out loss has been far too high for long enough to rule out a brief spike."""
        steps = self.latest.step - self.far_since_step if self.latest else 0
        return self.far_points >= LASTING_POINTS and steps >= LASTING_STEPS

    @property
    def has_diverged(self) -> bool:
        return self.stays_far and self.diverged_points >= LASTING_POINTS

    def has_training_risen(self) -> bool | None:
        """Return whether the training loss has risen with the held-out loss, or None if that is unknown."""
        if self.training is None or self.training_before is None:
            return None
        far = far_rise(self.training_before)
        return self.training - self.training_before > min(far, max(GOOD_SHARE * far, self.rise / 2))

    def suspects_spike(self, training: float | None) -> bool:
        """Return whether more points would soon confirm a spike or rule it out, given the present training loss."""
        if self.far_points:
            return not self.stays_far
        has_jumped = self.training is None or _is_far_above(training, self.training)
        return has_jumped and _is_far_above(training, self.training_before)
