"""The held-out curve of a run, and the test of whether its loss is rising. No I/O.

Every point is measured on the same sample, so two points are compared block by block (a paired t-test). A rise
that comes from a few tokens, or that is small or brief, is treated as noise.
"""

import math
import statistics

import msgspec
from msgspec.structs import replace

from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.curve.spikes import SpikeWatch
from gossamer.node.status import CurvePoint, HeldOutCurve, MergeReport

POINTS_MAX = 200
RISE_MIN, RISE_SHARE_MIN = 0.02, 0.01
"""A loss counts as higher only if the difference exceeds both this many nats and this fraction of the minimum."""
STANDARD_ERRORS = 2.0
CHOICE_ERRORS = 4.0
"""The lowest of many points is partly luck, so it takes this much for it to replace the last merge."""
RISING_POINTS, RISING_STEPS_SHARE = 3, 0.25
"""During a run, a rise must last for this many points, and for this fraction of the steps before the minimum."""


def least_rise(loss: float) -> float:
    return max(RISE_MIN, RISE_SHARE_MIN * loss)


class Measurement(msgspec.Struct, frozen=True):
    point: CurvePoint
    blocks: list[float]
    """The mean loss of each of a few equal parts of the sample."""

    def error_against(self, other: Measurement) -> float:
        """Return the standard error of the difference between the two losses."""
        differences = [own - theirs for own, theirs in zip(self.blocks, other.blocks, strict=True)]
        return statistics.stdev(differences) / math.sqrt(len(differences)) if len(differences) > 1 else 0.0

    def is_worse_than(self, other: Measurement) -> bool:
        """Return whether this loss is higher than that of ``other`` by more than noise explains."""
        margin = max(least_rise(other.point.loss), STANDARD_ERRORS * self.error_against(other))
        return self.point.loss - other.point.loss > margin


class BestMerge(msgspec.Struct, frozen=True):
    """The merge whose weights are kept on disk."""

    point: CurvePoint
    report: MergeReport
    tokens: int
    """Tokens of all members in this merge and those before it."""
    reported_loss: float | None = None
    """For a merge that came from another member, the loss that its first holder measured."""

    @property
    def rank(self) -> tuple[float, int]:
        """All members order merges by this, although their own measurements may differ by rounding."""
        return self.point.loss if self.reported_loss is None else self.reported_loss, self.point.height


class Curve(msgspec.Struct, frozen=True, kw_only=True):
    sample: str = ""
    """The digest of the sample, hex."""
    sample_size: int = 0
    sample_share: float = 1.0
    """About what fraction of the held-out data it is."""
    mixture: str = ""
    """Identifies the sources and their shares, once a change of plan has made them others."""
    precision: str = ""
    """The dtype of the frozen base model, whose rounding shifts every loss. Empty if there is none or it is unknown."""
    points: list[CurvePoint] = []
    lowest: Measurement | None = None
    """The merge with the lowest loss. It differs from ``best`` only if its weights could not be written."""
    latest: Measurement | None = None
    final_loss: float | None = None
    """The loss of the final merge on all held-out data."""
    best: BestMerge | None = None
    worse_points: int = 0
    """How many of the latest points in a row are clearly worse than ``lowest``."""
    spikes: SpikeWatch = SpikeWatch()
    is_complete: bool = False
    """True if the last point is the run's final merge."""
    stopped_early: bool = False
    """True if a majority of members ended the run before its last step, because their loss was rising."""
    stopped_on_request: bool = False

    @property
    def has_stopped(self) -> bool:
        return self.stopped_early or self.stopped_on_request

    def with_point(
        self, measurement: Measurement, *, training_loss: float | None = None, is_final: bool = False
    ) -> Curve:
        """Return the curve with a new last point. It replaces points of an abandoned branch of the merge chain."""
        point, lowest = measurement.point, self.lowest
        earlier = [other for other in self.points if other.height < point.height]
        if point.height and (lowest is None or point.loss < lowest.point.loss):
            lowest = measurement
        is_worse = lowest is not None and measurement.is_worse_than(lowest)
        return replace(
            self,
            points=_thinned([*earlier, point], keep=None if lowest is None else lowest.point),
            lowest=lowest,
            latest=measurement,
            final_loss=None,
            worse_points=self.worse_points + 1 if is_worse else 0,
            spikes=self.spikes.with_point(point, training_loss),
            is_complete=is_final,
        )

    def with_earlier_lowest(self, measurement: Measurement) -> Curve:
        """Return the curve with a merge from before its last point as the lowest."""
        point = measurement.point
        before = [other for other in self.points if other.height < point.height]
        after = [other for other in self.points if other.height > point.height]
        step = min(max(point.step, before[-1].step if before else 0), after[0].step)
        lowest = replace(measurement, point=replace(point, step=step))
        is_worse = self.latest is not None and self.latest.is_worse_than(lowest)
        return replace(
            self,
            points=_thinned([*before, lowest.point, *after], keep=lowest.point),
            lowest=lowest,
            worse_points=max(1, self.worse_points) if is_worse else 0,
        )

    @property
    def last_step(self) -> int:
        return self.points[-1].step if self.points else 0

    @property
    def steps_since_lowest(self) -> int:
        return 0 if self.lowest is None else self.last_step - self.lowest.point.step

    @property
    def is_rising(self) -> bool:
        if self.lowest is None or not self.worse_points:
            return False
        has_lasted = self.steps_since_lowest >= RISING_STEPS_SHARE * self.lowest.point.step
        return self.is_complete or (self.worse_points >= RISING_POINTS and has_lasted)

    def better_merge(self) -> dict[str, CurvePoint] | None:
        """Return ``{best, latest}`` if the merge on disk is clearly better than the latest measured one.

        The losses on all held-out data decide if both are known, and otherwise those on the sample.
        """
        if self.best is None or not self.worse_points or self.lowest is None or self.latest is None:
            return None
        best, last, error = self.best.point.loss, self.points[-1].loss, self.latest.error_against(self.lowest)
        if self.final_loss is not None and self.best.report.loss_merged is not None:
            best, last, error = (
                self.best.report.loss_merged,
                self.final_loss,
                error * math.sqrt(self.sample_share),
            )
        is_clear = last - best > max(least_rise(best), CHOICE_ERRORS * error)
        return {"best": self.best.point, "latest": self.points[-1]} if is_clear else None

    def summary(self) -> HeldOutCurve | None:
        if not self.points:
            return None
        return HeldOutCurve(
            points=self.points,
            best=None if self.best is None else self.best.point,
            sample_size=self.sample_size,
            rising=self.is_rising or self.spikes.stays_far,
            best_is_clear=self.better_merge() is not None,
        )


CURVE_FILE = StoredFile("curve.json", Curve, HASHED_JSON)


def _thinned(points: list[CurvePoint], *, keep: CurvePoint | None) -> list[CurvePoint]:
    """If there are too many points, drop the one whose neighbours are closest, but never the ends or ``keep``."""
    if len(points) <= POINTS_MAX:
        return points
    inner = (index for index in range(1, len(points) - 1) if points[index] != keep)
    dropped = min(inner, key=lambda index: points[index + 1].step - points[index - 1].step)
    return points[:dropped] + points[dropped + 1 :]
