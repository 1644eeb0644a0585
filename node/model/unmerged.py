"""Detects when the last merge is so far behind a node's live weights that exporting it deserves a warning."""

from collections.abc import Sequence

from gossamer.training.spec.run_spec import RunSpec

FAR_SHARE = 0.1
"""Warn if the merge lacks more than this fraction of the steps taken."""
FAR_INTERVALS = 2
"""Also warn if it lacks more than this many merge intervals."""


def far_behind(
    spec: RunSpec, points: Sequence[float], *, step: int, tokens: int, tokens_merged: int, point: int
) -> dict[str, int] | None:
    """Return ``{steps, of}``, roughly how many local steps the last merge lacks, or None if it lacks only a few.

    The node trained on ``tokens`` in ``step`` steps, ``tokens_merged`` of them before the merge. ``point`` is
    the merge's position among the schedule's ``points``. A run's final merge is never reported as behind.
    """
    if spec.is_custom:  # A token is a step of this member's own programs, and merges have no fixed interval.
        lacking = tokens - tokens_merged
        return {"steps": lacking, "of": tokens} if lacking > FAR_SHARE * tokens else None
    if not tokens or (point >= len(points) and 1.0 in points[-1:]):
        return None
    steps = round(step * (tokens - tokens_merged) / tokens)
    if steps <= min(FAR_SHARE * step, FAR_INTERVALS * spec.train.steps / max(1, len(points))):
        return None
    return {"steps": steps, "of": step}
