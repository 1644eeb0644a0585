"""The part of ``node.rules.outer_rule`` that a run's history needs. A rendezvous imports it, so it needs no torch."""

from __future__ import annotations

from dataclasses import asdict, replace

from gossamer.gossip.merge.rules.earlier_weighting import EarlierWeighting
from gossamer.gossip.merge.rules.weighting import WEIGHT_MEDIANS_MAX, Weighting
from gossamer.training.outer.leveling import leveled
from gossamer.training.outer.unequal_steps import TOKEN_LEAD_AMONG_FRIENDS
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec


def weighting_of(spec: RunSpec) -> Weighting:
    newcomers = spec.merge.newcomers
    weighting = Weighting(
        downweights_newcomers=bool(newcomers),
        earned=newcomers == "earned",
        rewards_agreement=newcomers == "earned" and spec.rules.rewards_agreement,
        ignores_idle=spec.train.sampling == "disjoint",
        lead_max=WEIGHT_MEDIANS_MAX if newcomers else TOKEN_LEAD_AMONG_FRIENDS,
    )
    return weighting if spec.rules.credits_all_steps else _earlier_form(weighting, spec)


def _earlier_form(weighting: Weighting, spec: RunSpec) -> EarlierWeighting:
    earlier = EarlierWeighting(**asdict(weighting))
    if spec.counts_steps_equally:
        return earlier
    is_corrected = isinstance(spec.outer, NesterovSpec) and spec.outer.variance_correction
    return replace(earlier, lead_max=WEIGHT_MEDIANS_MAX, level=leveled if is_corrected else list)
