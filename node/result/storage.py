"""Stores a run's measurements in its folder, by the hash of the weights that they belong to."""

from __future__ import annotations

import math

import msgspec
from msgspec.structs import replace

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.curve.history import CURVE_FILE, Curve
from gossamer.node.curve.outcome import OUTCOME_FILE
from gossamer.node.history.run_history import read_history
from gossamer.node.persistent_state import STATE_FILE, NodeState
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.report import run_result
from gossamer.node.status import RunResult
from gossamer.training.spec.run_spec import RunSpec

COMPARISONS_MAX = 16


class Measurements(msgspec.Struct, frozen=True, kw_only=True):
    comparisons: dict[str, Comparison] = {}
    """By the hash of the trained weights, hex. Oldest first."""
    final: str = ""
    """The hash of the weights with which the run ended, once they are measured."""

    def has_pair(self, weights: str) -> bool:
        return weights in self.comparisons and self.comparisons[weights].before is not None

    def with_comparison(self, weights: str, comparison: Comparison) -> Measurements:
        """A complete pair is never replaced, so that a result stays the same if the data changes afterwards."""
        if self.has_pair(weights):
            return self
        entries = [*self.comparisons.items(), (weights, comparison)]
        return replace(self, comparisons=dict(entries[-COMPARISONS_MAX:]))

    def of(self, weights: str, before: float | None, after: float | None) -> Comparison:
        """Return the comparison of ``weights``, or else the mean losses that a node of any release records."""
        if weights in self.comparisons:
            return self.comparisons[weights]
        if after is not None and not math.isfinite(after):
            return Comparison(before=before, has_diverged=True)
        return Comparison(before=before, after=after)


MEASUREMENTS_FILE = StoredFile("result.json", Measurements, HASHED_JSON)


async def read_measurements(disk: Disk) -> Measurements:
    return await MEASUREMENTS_FILE.load(disk) or Measurements()


async def stored_losses(disk: Disk) -> Comparison:
    """Return what is known about the latest shared weights of the run in ``disk``."""
    measurements = await read_measurements(disk)
    if outcome := await OUTCOME_FILE.load(disk):
        return measurements.of(outcome.state, outcome.loss_before, outcome.loss_after)
    state = await STATE_FILE.load(disk) or NodeState()
    if merge := state.last_merge:
        return measurements.of(merge.weights_hash, state.loss_at_start, merge.loss_merged)
    return measurements.of(measurements.final, state.loss_at_start, None)


async def stored_result(disk: Disk, spec: RunSpec) -> RunResult | None:
    """Return the result of a run without asking its node, or None if the run has not ended."""
    history, curve = await read_history(disk), await CURVE_FILE.load(disk) or Curve()
    # In homes of earlier releases, only the curve records the end.
    has_ended = history.counter.current.merges if spec.is_custom else history.is_finished or curve.is_complete
    return run_result(spec, await stored_losses(disk), history) if has_ended else None
