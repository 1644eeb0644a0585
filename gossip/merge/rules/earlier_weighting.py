"""How recipes 1 to 4 credit contributions. Their records depend on it, so it must not change."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from gossamer.gossip.merge.messages import Contribution, MergeRecord
from gossamer.gossip.merge.rules.weighting import Weighting, capped_weights


@dataclass(frozen=True, slots=True)
class EarlierWeighting(Weighting):
    """Work is capped like an averaging weight, so a fast member's branch weighs too little."""

    level: Callable[[Sequence[int]], list[int]] = list
    """What the average of pseudo-gradients does to its weights first."""

    def work(self, contributors: Sequence[Contribution]) -> list[int]:
        return capped_weights([each.weight for each in contributors], ignore_idle=True)

    def _credited_tokens(self, record: MergeRecord, roster: Collection[str]) -> list[int]:
        weights, _ = self.for_sum(record.contributors, roster, (), are_updates=bool(record.updates))
        return self.level(self._believed(record.contributors, weights)) if record.updates else weights
