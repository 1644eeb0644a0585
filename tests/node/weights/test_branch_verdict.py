"""Which of two branches is kept, given their held-out losses."""

import pytest

from gossamer.node.weights.branches.verdicts import BranchLosses, VerdictsAmongStrangers, choose

CASES = {  # The own, other, mean and initial loss; whether the other is longer; whether the data is the same.
    "the mean is best": ((4.1, 4.1, 4.0, 4.4), False, True, "both"),
    "other data looks worse here": ((0.2, 5.0, 1.5, 4.4), False, False, "both"),
    "a night on other data": ((4.0, 5.5, 5.4, 4.4), True, False, "both"),
    "the longer branch overfits": ((3.0, 4.0, 3.8, 4.4), True, True, "both"),
    "the shorter branch sets the model back": ((3.0, 2.0, 2.4, 5.5), True, True, "other"),
    "different minima": ((2.1, 2.0, 3.0, 5.5), False, True, "other"),
    "different minima on different data": ((2.0, 2.5, 3.0, None), True, False, "other"),
    "a faulty branch": ((3.0, 8.0, 5.0, 4.4), False, False, "own"),
    "a long faulty branch": ((3.0, 12.0, 11.0, 4.4), True, False, "own"),
}


@pytest.mark.parametrize(("losses", "is_longer", "same_data", "kept"), CASES.values(), ids=CASES)
def test_verdict(losses, is_longer, same_data, kept):
    assert choose(BranchLosses(*losses), other_is_longer=is_longer, same_data=same_data) == kept


@pytest.mark.parametrize(
    ("other", "mean", "may_replace", "kept"),
    [
        (2.1, 1.99, False, "both"),
        (2.1, 2.001, False, "both"),
        (2.1, 2.003, False, "own"),
        (2.1, 2.001, True, "own"),
        (1.5, 1.6, False, "both"),
        (1.5, 1.6, True, "other-if-dominant"),
        (1.5, 2.5, True, "other"),
        (1.5, 2.5, False, "own"),
        (float("nan"), float("nan"), True, "own"),
    ],
)
def test_strangers_tolerate_little_harm(other, mean, may_replace, kept):
    losses = BranchLosses(own=2.0, other=other, mean=mean, initial=5.0)
    assert VerdictsAmongStrangers().choose(losses, may_replace=may_replace) == kept


@pytest.mark.parametrize("progress", [0.0, 0.0005])
def test_a_forger_that_repeats_a_small_harm_costs_at_most_a_fifth_of_the_progress(progress):
    verdicts = VerdictsAmongStrangers()
    loss = 2.0
    for _ in range(1000):
        losses = BranchLosses(own=loss, other=2.1, mean=loss + 0.0009, initial=5.0)
        if verdicts.choose(losses, may_replace=False) == "both":
            loss = losses.mean
        loss -= progress
    assert loss == pytest.approx(2.0 - 0.8 * 1000 * progress, abs=0.002)
