"""What differs between recipes. No other module compares their numbers.

Members of a run may have different releases, so the rules of a released recipe never change.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple, TypeAlias

RecipeNumber: TypeAlias = Literal[2, 3, 4, 5, 6]
"""The values of a spec's ``recipe``. A spec without that key has recipe 1."""

LATEST: Final = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class RecipeRules:
    """The defaults are the rules of the latest recipe."""

    # Specs
    fills_defaults: bool = True
    """Omitted keys get the values in ``recipe.py`` instead of the defaults of the spec's classes."""
    has_whitening: bool = True
    has_adaptive_momentum: bool = True
    has_pretraining: bool = True
    """A Hugging Face model may be trained from scratch."""
    draws_portably: bool = True
    """The random weights of such a model are the same on all CPUs."""
    derives_special_ids: bool = True
    """Such a model is trained with the special ids of its tokenizer, and without a padding row."""
    scales_rate_with_depth: bool = True
    """The learning rate of adapters depends on the number of layers."""
    scales_rate_from_small_steps: bool = True
    """Whitened rates grow with the step at all sizes, instead of only above 512 tokens."""
    scales_rate_for_narrow_models: bool = True
    """The whitened rate of B matrices grows below a width of 128."""
    keeps_head_from_muon: bool = True
    """AdamW trains the untied output head of a Hugging Face model."""

    # Data
    has_current_reader: bool = True
    """Otherwise ``data.reader`` selects the reading rules."""
    checks_special_tokens: bool = True
    """Special tokens without an embedding are refused, and those with an untrained one are trained."""
    has_large_data: bool = True
    """Large data is tokenized in shards, and shared data may be streamed."""
    economizes_downloads: bool = True
    """Streamed data begins with a small sample, is read window by window, and has its JSON arrays divided."""
    has_unified_reader: bool = True
    """Whole and sharded data share their refusals and their held-out rule, which keeps overlapping records together."""
    reader: int = 5
    """The version of the rules for reading data, if ``has_current_reader``."""
    ends_by_merged_work: bool = True
    """Epochs of shared data are counted in the chain's tokens, instead of the reading that heartbeats report."""
    reading_lead_among_strangers: int = 8
    """Otherwise a stranger's reading counts toward the epochs with at most this many times the median speed."""
    has_shares: bool = True
    """The run waits for each member's share of the data."""
    awaits_absent_shares: bool = True
    slowdown_among_friends: int = 10
    """The default of ``train.slowdown_max``."""

    # Merges
    limits_members: bool = True
    spares_slow_links: bool = True
    ranks_by_work: bool = True
    """Branches rank by their tokens, finished or not. Otherwise they rank by their merges, finished ones first."""
    favors_final_merge: bool = False
    agrees_on_scale: bool = True
    """In a robust run, members judge the scale of a result against its parent, not against their own weights."""
    tolerates_early_growth: bool = True
    """In a robust run, owners do not compare a new model's inputs with their own weights during the warm-up."""
    counts_steps_equally: bool = True
    """Slow members neither lose weight nor shorten a fast member's progress."""
    credits_all_steps: bool = True
    """A branch's work counts as many of a fast friend's tokens as the sums do, instead of twice the median."""
    has_model_shards: bool = True
    """Merges may rotate through shards and send signs, and pretraining holds its rate before a linear decay."""
    drops_scale_rounding: bool = True
    """With signs, an owner's residual omits the rounding errors of the blocks' scales."""
    has_closing_merges: bool = True
    has_fine_partitions: bool = True
    omits_unused_momentum: bool = True
    rewards_agreement: bool = True
    combines_branches: bool = True
    decides_forks_by_heads: bool = True
    """The heads of two branches decide which side combines them, and strangers combine branches too."""
    paces_merges_by_writes: bool = True
    has_traffic_budgets: bool = True
    """The planner gives a run a traffic budget."""
    records_earlier_runs: bool = True
    """The spec of a continued run describes the training behind its initial weights."""
    has_repairs: bool = True
    """Members roll a loss spike back and lower the rate by themselves. Their votes name merges by a digest."""
    fits_merges_to_length: bool = True
    """A run may have any number of merge points, and their default interval grows with its length."""
    finishes_on_request: bool = True
    has_deadlines: bool = True
    """A request to finish may name a time."""

    # One-byte mode
    coordinates_probes: bool = True
    """With adapters, members may share data, announce their pauses and finish on request."""

    # Users' programs
    shares_program_state: bool = True
    """Members exchange the tensors that are not merged, their length and the fingerprints of their batches."""
    projects_frozen_tensors: bool = True
    """Frozen tensors are compared by a projection, which tolerates rounding, instead of a hash."""

    @property
    def is_latest(self) -> bool:
        return self is RULES_BY_RECIPE[LATEST]


_SIXTH = RecipeRules()
_FIFTH = replace(
    _SIXTH,
    has_traffic_budgets=False,
    records_earlier_runs=False,
    has_repairs=False,
    drops_scale_rounding=False,
    reader=4,
)
_FOURTH = replace(
    _FIFTH,
    draws_portably=False,
    derives_special_ids=False,
    scales_rate_for_narrow_models=False,
    reader=3,
    ends_by_merged_work=False,
    decides_forks_by_heads=False,
    tolerates_early_growth=False,
    credits_all_steps=False,
    has_model_shards=False,
    coordinates_probes=False,
)
_THIRD = replace(
    _FOURTH,
    has_deadlines=False,
    counts_steps_equally=False,
    scales_rate_from_small_steps=False,
    reading_lead_among_strangers=4,
    economizes_downloads=False,
    has_unified_reader=False,
    ranks_by_work=False,
    favors_final_merge=True,
    agrees_on_scale=False,
    awaits_absent_shares=False,
    keeps_head_from_muon=False,
    has_pretraining=False,
)
_SECOND = replace(
    _THIRD,
    has_whitening=False,
    has_adaptive_momentum=False,
    scales_rate_with_depth=False,
    has_large_data=False,
    slowdown_among_friends=100,
    combines_branches=False,
    paces_merges_by_writes=False,
    fits_merges_to_length=False,
)
_FIRST = replace(
    _SECOND,
    fills_defaults=False,
    has_current_reader=False,
    checks_special_tokens=False,
    has_shares=False,
    limits_members=False,
    spares_slow_links=False,
    favors_final_merge=False,
    has_closing_merges=False,
    has_fine_partitions=False,
    omits_unused_momentum=False,
    rewards_agreement=False,
    finishes_on_request=False,
    shares_program_state=False,
    projects_frozen_tensors=False,
)
RULES_BY_RECIPE: Final = {1: _FIRST, 2: _SECOND, 3: _THIRD, 4: _FOURTH, 5: _FIFTH, 6: _SIXTH}


def rules_of(recipe: object) -> RecipeRules:
    """Return the rules for the unchecked ``recipe`` key of a spec: those of recipe 1 if it is missing or invalid."""
    return RULES_BY_RECIPE.get(recipe, _FIRST) if isinstance(recipe, int) else _FIRST


def is_from_later_release(recipe: object) -> bool:
    return isinstance(recipe, int) and recipe > LATEST


class Feature(NamedTuple):
    """A row of ``RunSpec``'s table of the keys and values that each recipe has added."""

    name: str
    first_recipe: int
    is_used: bool


def check_features(features: Iterable[Feature], recipe: int) -> None:
    """Raise ValueError if ``recipe`` lacks a feature in use. It names the newest, whose recipe has the others too."""
    lacking = [feature for feature in features if feature.is_used and feature.first_recipe > recipe]
    if lacking:
        newest = max(lacking, key=lambda feature: feature.first_recipe)
        raise ValueError(
            f"{newest.name} needs recipe = {newest.first_recipe} or later: set that at the top of the file"
        )
