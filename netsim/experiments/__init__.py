"""Small-scale reproductions of published findings, and the criteria that judge them (see docs/RESEARCH.md).

An experiment is a scenario with variants. Its criterion takes the results of all variants and seeds, and
reports whether the finding was reproduced, with the supporting figures.
"""

from collections.abc import Callable, Sequence

from gossamer.netsim.experiments import disruption, mergeability, mixing_rates, vanishing_variance
from gossamer.netsim.experiments.verdict import ExperimentVerdict
from gossamer.netsim.results import SeedResult

__all__ = ["CRITERIA", "VARIANTS", "ExperimentVerdict"]

CRITERIA: dict[str, Callable[[Sequence[SeedResult]], ExperimentVerdict]] = {
    "vanishing-variance": vanishing_variance.judge,
    "mergeability": mergeability.judge,
    "disruption": disruption.judge,
    "mixing-rates": mixing_rates.judge,
}
VARIANTS = {
    "mergeability": mergeability.NAME,
    "disruption": disruption.NAME,
    "mixing-rates": mixing_rates.NAME,
}
"""The pattern that variant names must match, for criteria that parse them."""
