"""The arithmetic of a swarm's worth, and the search that tunes the single machine."""

import math

import pytest

from gossamer.netsim.run.worth import Worth, descend, with_learning_rate, worth_of
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import MuonSpec

ALONE = {40.0: 2.8, 10.0: 3.0, 80.0: 2.7}


@pytest.mark.parametrize(
    ("loss", "time_s", "machines"),
    [(3.0, 10.0, 1.0), (2.9, 10.0, 2.0), (2.9, 20.0, 1.0), (2.8, 10.0, 4.0), (2.75, 10.0, 4 * math.sqrt(2))],
)
def test_time_is_interpolated_logarithmically(loss, time_s, machines):
    assert worth_of(loss, time_s, ALONE) == Worth(pytest.approx(machines))


@pytest.mark.parametrize(
    ("loss", "text"), [(2.0, "> 4.0"), (3.1, "< 0.5"), (math.nan, "< 0.5"), (2.7, "4.0")]
)
def test_worth_outside_the_measured_runs_is_a_bound(loss, text):
    assert worth_of(loss, 20.0, ALONE).text() == text


def test_first_run_that_reaches_the_loss_counts():
    overfitting = {10.0: 3.0, 20.0: 2.8, 40.0: 2.9, 80.0: 2.8}
    assert worth_of(2.8, 10.0, overfitting) == Worth(2.0)


@pytest.mark.parametrize("diverged", [math.inf, math.nan])
def test_diverged_run_of_the_single_machine_is_ignored(diverged):
    assert worth_of(2.9, 10.0, ALONE | {5.0: diverged, 20.0: diverged}) == Worth(pytest.approx(2.0))
    assert worth_of(2.9, 10.0, {10.0: diverged}) == Worth(1.0, "lower")


@pytest.mark.parametrize(("minimum", "found"), [(-3, -3), (0, 0), (2, 2), (9, 5), (-9, -5)])
def test_descent_tries_both_neighbours_of_its_result_once(minimum, found):
    tried = []
    assert descend(lambda point: tried.append(point) or abs(point - minimum), 0, range(-5, 6)) == found
    assert len(tried) == len(set(tried))
    assert {found - 1, found + 1} & set(range(-5, 6)) <= set(tried)


@pytest.mark.parametrize("diverged", [math.inf, math.nan])
def test_descent_leaves_rates_that_diverge(diverged):
    assert descend(lambda point: diverged if point > -2 else abs(point + 3), 0, range(-5, 6)) == -3


def test_muon_rates_keep_their_ratio():
    spec = RunSpec(name="muon", optimizer=MuonSpec(learning_rate=0.04, adamw_learning_rate=0.006))
    optimizer = with_learning_rate(spec, 0.02).optimizer
    assert (optimizer.learning_rate, optimizer.adamw_learning_rate) == (0.02, pytest.approx(0.003))
