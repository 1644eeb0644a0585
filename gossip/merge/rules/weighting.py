"""What each contribution weighs: in a sum, in a branch's work, in the learning rates, and in users' shares."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from gossamer.gossip.merge.messages import Contribution, MergeRecord, Standing
from gossamer.gossip.merge.rules.standings import Trust, is_proven, rejected_by, trust_in

WEIGHT_MEDIANS_MAX = 2
"""The cap on an averaging weight, in medians. Weights are only claims, so none may dominate an average."""
NEWCOMER_WEIGHT_DIVISOR = 8
"""Divisor of a newcomer's averaging weight. Identities are free, so this limits the influence of Sybils."""


@dataclass(frozen=True, slots=True)
class Weighting:
    """A run's rules for weights. ``roster`` and ``standings`` are those of the round's parent."""

    downweights_newcomers: bool = False
    earned: bool = False
    """True if a newcomer's pseudo-gradients have the share that it has earned, instead of a fixed one."""
    ignores_idle: bool = False
    """True if members may skip steps. See ``capped_weights``."""
    lead_max: int = WEIGHT_MEDIANS_MAX
    """The most tokens that a contribution is believed to have, in medians."""

    def tokens(self, contributors: Sequence[Contribution], roster: Collection[str] = ()) -> list[int]:
        """Return the tokens that each contribution is believed to have."""
        claimed = [each.weight for each in contributors]
        newcomers = self._newcomers(contributors, roster)
        capped = capped_weights(claimed, newcomers, ignore_idle=True, light=not self.earned)
        return self._believed(contributors, capped)

    def _newcomers(self, contributors: Sequence[Contribution], roster: Collection[str]) -> list[int]:
        if not (self.downweights_newcomers and roster):
            return []
        return [index for index, each in enumerate(contributors) if each.peer not in roster]

    def for_sum(
        self,
        contributors: Sequence[Contribution],
        roster: Collection[str],
        standings: Sequence[Standing],
        *,
        are_updates: bool,
    ) -> tuple[list[int], list[Trust]]:
        """Return the capped weights, and what robust aggregation knows about the contributors."""
        established = roster if self.downweights_newcomers else ()
        is_earned = self.earned and are_updates
        weights = capped_weights(
            [each.weight for each in contributors],
            self._newcomers(contributors, roster),
            ignore_idle=self.ignores_idle,
            light=not is_earned,
        )
        if not is_earned:
            return weights, trust_in(contributors, standings, ())
        return weights, trust_in(contributors, standings, established, self.proven(standings))

    def proven(self, standings: Sequence[Standing]) -> set[str]:
        """Return the members that have their full weight even without a vote, because they agree with the voters."""
        return {each.peer for each in standings if self.earned and is_proven(each)}

    def for_scaling(self, record: MergeRecord) -> list[int]:
        """Return the weights that learning rates adapt to."""
        if record.combines:
            return [1]
        return capped_weights([each.weight for each in self._full(record)], ignore_idle=self.ignores_idle)

    def leading_share(self, record: MergeRecord) -> float:
        """Return the share of the tokens held by the fastest member that agrees with the others, or 0.

        Its count is not capped, because a false one can only lower the learning rates to those of one machine.
        """
        standings = record.review.standings if record.review else []
        agreeing = {each.peer for each in standings if each.agreement > 0}
        counted = self._full(record)
        lead = max((each.weight for each in counted if each.peer in agreeing), default=0)
        return lead / sum(each.weight for each in counted)

    def _full(self, record: MergeRecord) -> Sequence[Contribution]:
        """Return the accepted contributions of full weight, or all if there are none."""
        if not record.review:
            return record.contributors
        rejected = rejected_by(record.review.verdicts)
        full = self.proven(record.review.standings).union(entry.peer for entry in record.roster)
        return [
            each for i, each in enumerate(record.contributors) if i not in rejected and each.peer in full
        ] or record.contributors

    def _believed(self, contributors: Sequence[Contribution], capped: Sequence[int]) -> list[int]:
        return [
            min(each.weight, weight * self.lead_max // WEIGHT_MEDIANS_MAX)
            for each, weight in zip(contributors, capped, strict=True)
        ]

    def credited(
        self, record: MergeRecord, roster: Collection[str], standings: Sequence[Standing]
    ) -> dict[str, float]:
        """Return the tokens of each member whose contribution ``record`` has applied.

        A record does not show how far an owner has clipped or discounted an accepted contribution.
        """
        if record.combines or (record.review and record.review.restores):
            return {}
        _, trust = self.for_sum(record.contributors, roster, standings, are_updates=bool(record.updates))
        tokens = self.tokens(record.contributors, roster)
        rejected = rejected_by(record.review.verdicts) if record.review else set()
        return {
            each.peer: tokens[index] * trust[index].share
            for index, each in enumerate(record.contributors)
            if index not in rejected
        }


def capped_weights(
    weights: Sequence[int], newcomers: Collection[int] = (), *, ignore_idle: bool = False, light: bool = True
) -> list[int]:
    """Cap self-declared averaging weights at twice their median, so that no member can dominate the average.

    ``newcomers`` are indices into ``weights``. Unless every contributor is one, they do not count toward the median
    and, with ``light``, are capped at an eighth of it. With ``ignore_idle``, members that have not trained,
    whose weight is 1, do not count toward the median either: a majority of them would dilute everyone else.
    """
    ordered = sorted(weight for index, weight in enumerate(weights) if index not in newcomers)
    if not ordered:
        return capped_weights(weights, ignore_idle=ignore_idle)
    if ignore_idle:
        ordered = [weight for weight in ordered if weight > 1] or ordered
    # The sum of the two middle elements (the same one for an odd count) is exactly twice the median.
    cap = ordered[(len(ordered) - 1) // 2] + ordered[len(ordered) // 2]
    newcomer_cap = max(1, cap // (2 * NEWCOMER_WEIGHT_DIVISOR)) if light else cap
    return [min(weight, newcomer_cap if index in newcomers else cap) for index, weight in enumerate(weights)]
