"""Campaign seeds that once failed still pass."""

import pytest

from gossamer.netsim.plan.registry import load_scenario, with_changes
from gossamer.netsim.run.runner import run_seed

CAMPAIGN = with_changes(
    load_scenario("users-swarm-test"), {"members.founder_leaves": 0, "members.all_off": 0}
)
"""The worlds in which these seeds failed."""
SEEDS = {
    65005: "a large model restarts from an old checkpoint",
    65069: "a member trains on while an earlier offer is merged",
    66022: "volunteers lag behind a voter with a full disk",
    65046: "a slow proposer refuses the next turn",
    64183: "proposers compete during long evaluations",
    66023: "a keeper has a full disk",
}


def failures_of(seed):
    return run_seed(CAMPAIGN, seed, emit=lambda line: None).failures


@pytest.mark.parametrize("seed", SEEDS, ids=[text.replace(" ", "-") for text in SEEDS.values()])
def test_seed_passes(seed):
    assert failures_of(seed) == []


def test_an_earlier_offer_is_not_mistaken_for_a_final_one_of_equal_weight():
    assert failures_of(140038) == []


def test_a_member_alone_merges_again_after_a_flipped_bit_has_destroyed_its_merge():
    assert failures_of(150022) == []


def test_a_restarted_member_awaits_its_weights_although_the_next_merge_has_no_quorum():
    assert failures_of(150045) == []


def test_an_owners_rounding_errors_do_not_hold_back_its_later_steps():
    assert failures_of(150082) == []


@pytest.mark.sweep
@pytest.mark.parametrize("seed", [140011, 159049])
def test_an_offer_that_only_another_branch_has_merged_counts_once(seed):
    assert failures_of(seed) == []


def test_a_member_whose_only_merge_is_damaged_offers_its_weights_to_the_first_round():
    assert failures_of(170057) == []


@pytest.mark.system
def test_dropped_steps_that_one_shard_has_kept_count_in_part():
    assert failures_of(170055) == []


@pytest.mark.system
def test_merges_go_on_after_a_branch_has_passed_the_part_that_is_left_to_an_absent_share():
    assert run_seed(load_scenario("users-swarm-test"), 200027, emit=lambda line: None).failures == []


@pytest.mark.system
def test_a_member_that_left_its_branch_for_weights_that_never_arrive_loses_no_step():
    assert run_seed(load_scenario("users-swarm-test"), 190028, emit=lambda line: None).failures == []


@pytest.mark.system
def test_a_power_cut_while_a_member_encodes_repeats_no_step():
    assert run_seed(load_scenario("users-swarm-test"), 202084, emit=lambda line: None).failures == []


@pytest.mark.system
def test_two_voters_whose_devices_hang_together_heal_their_fork():
    assert run_seed(load_scenario("users-swarm-test"), 202085, emit=lambda line: None).failures == []
