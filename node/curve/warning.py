"""Words the warning about a rising held-out loss, which has either of two causes. No I/O."""

from gossamer.node.curve.history import Curve
from gossamer.node.status import CurvePoint

TRIVIAL_NATS, TRIVIAL_SHARE = 0.1, 0.05
"""A rise is not worth a warning if it is below both this many nats and this fraction of what the run had gained."""


def is_diverging(curve: Curve) -> bool:
    """Return whether the held-out loss has clearly risen, and the training loss with it."""
    return _risen_from(curve, None) is not None and curve.spikes.has_training_risen() is True


def rise_warning(
    curve: Curve, *, initial: float | None, remedy: str = "", rate: str = "the learning rate"
) -> str:
    """Return the warning, or an empty string.

    ``initial`` is the loss before any training, which the curve of a member that joined late lacks. ``remedy`` says how
    a run that has diverged goes on.
    """
    if (lowest := _risen_from(curve, initial)) is None:
        return ""
    last = curve.points[-1]
    rise = (
        f"the held-out loss has risen from {lowest.loss:.4f} at step {lowest.step:,} to {last.loss:.4f} at step"
        f" {last.step:,}"
    )
    export = " Exports and chat use the best merge." if curve.better_merge() else ""
    match curve.spikes.has_training_risen():
        case True:
            advice = remedy or f"In the next run, lower {rate}.{export}"
            return f"{rise}, and the training loss has risen too: {rate} is too high, or the data is damaged. {advice}"
        case False:
            return (
                f"{rise}, but the training loss has not: the model is overfitting. In the next run, use more data or"
                f" fewer steps.{export}"
            )
    return f"{rise}: the model is overfitting, or {rate} is too high.{export}"


def _risen_from(curve: Curve, initial: float | None) -> CurvePoint | None:
    """Return the point from which the loss has risen enough for a warning."""
    if curve.spikes.stays_far:
        return curve.spikes.lowest
    if curve.lowest is None or not curve.is_rising:
        return None
    lowest = curve.lowest.point
    if lowest.height < curve.spikes.rollback_height and not curve.is_complete:
        return None  # The run is making up for the steps that a rollback has undone.
    gain = max(curve.points[0].loss, initial or 0.0) - lowest.loss
    is_trivial = curve.points[-1].loss - lowest.loss < min(TRIVIAL_NATS, TRIVIAL_SHARE * gain)
    return None if is_trivial else lowest
