"""The part of ``node.rules.outer_rule`` that a run's history needs. A rendezvous imports it, so it needs no torch."""

from gossamer.gossip.merge.rules.weighting import WEIGHT_MEDIANS_MAX, Weighting
from gossamer.training.outer.unequal_steps import TOKEN_LEAD_AMONG_FRIENDS
from gossamer.training.spec.run_spec import RunSpec


def weighting_of(spec: RunSpec) -> Weighting:
    newcomers = spec.merge.newcomers
    return Weighting(
        downweights_newcomers=bool(newcomers),
        earned=newcomers == "earned",
        ignores_idle=spec.train.sampling == "disjoint",
        lead_max=WEIGHT_MEDIANS_MAX if newcomers else TOKEN_LEAD_AMONG_FRIENDS,
    )
