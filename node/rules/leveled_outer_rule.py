"""The outer rule in which a member's weight follows its tokens.

A run has it if its spec turns off what ``OuterRule`` needs (``RunSpec.counts_steps_equally``).
"""

from collections.abc import Sequence
from dataclasses import replace

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.node.rules.outer_rule import OuterRule
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.leveling import leveled
from gossamer.training.outer.robust import KeptInputs, RobustRule
from gossamer.training.outer.variance_correction import Correction, VarianceCorrection


class LeveledAveraging(RobustRule):
    def levels(self, weights: Sequence[int]) -> list[int]:
        return leveled(weights) if self.correction else list(weights)

    def correct(self, kept: KeptInputs, spans: Sequence[TensorSpan], kind: Correction) -> VarianceCorrection:
        tokens = [each.weight * factor for each, factor in zip(kept.contributors, kept.factors, strict=True)]
        return VarianceCorrection.from_norms(kept.norms, tokens, spans, kind)


class LeveledOuterRule(OuterRule):
    """It makes no allowance for a member that is much faster than the others."""

    def averaging(self, *, holds_buffers: bool) -> RobustRule:
        usual = super().averaging(holds_buffers=holds_buffers)
        limits = replace(
            usual.limits,
            doubted_lead=lambda _: 1.0,
            warm_streak=0,
            full_newcomers=self.weighting.earned,
        )
        return LeveledAveraging(usual.compares, usual.correction, limits)

    def leading_share(self, record: MergeRecord) -> float:
        return 0.0
