"""Outlier detection excludes hostile values and keeps honest ones."""

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from gossamer.training.outer.averaging import average_with_agreement
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.outliers import (
    AGREEMENT_MIN,
    DISTANCE_HISTORY,
    FAR_MIN,
    FARTHER_MAX,
    NORM_MAX,
    DirectionCheck,
    DistanceCheck,
    norm_outliers,
)

SIZE = 4096


def outliers_of(contributions: Sequence[Tensor], weights: Sequence[int]) -> dict[int, RejectedValues]:
    """Return the outliers by norm and by direction."""
    norms = [values.norm().item() for values in contributions]
    outliers = norm_outliers(norms, weights)
    directions = DirectionCheck([0.0 if number in outliers else norm for number, norm in enumerate(norms)])
    for start in range(0, len(contributions[0]), 1000):
        parts = [(values[start : start + 1000], 1) for values in contributions]
        directions.add(average_with_agreement(parts, directions.factors))
    return outliers | directions.opposed()


def noise(seed: int) -> Tensor:
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(seed))


def honest(count: int, agreement: float) -> list[Tensor]:
    """Contributions whose pairwise cosine is about ``agreement``."""
    common = noise(999)
    return [agreement**0.5 * common + (1 - agreement) ** 0.5 * noise(number) for number in range(count)]


@pytest.mark.parametrize("agreement", [0.0, 0.1, 0.5, 0.9])
@pytest.mark.parametrize("count", [2, 3, 4, 8, 40])
def test_honest_contributions_are_all_kept(count: int, agreement: float) -> None:
    assert outliers_of(honest(count, agreement), [100] * count) == {}


@pytest.mark.parametrize("size", [0.1, 1.0, NORM_MAX * 0.95])
@pytest.mark.parametrize("attackers", [(0,), (3, 6)])
@pytest.mark.parametrize("agreement", [0.1, 0.5, 0.9])
def test_opposed_contributions_are_excluded(
    agreement: float, attackers: tuple[int, ...], size: float
) -> None:
    contributions = honest(8, agreement)
    for number in attackers:
        contributions[number] *= -size
    outliers = outliers_of(contributions, [100] * 8)
    assert {number: refused.code for number, refused in outliers.items()} == dict.fromkeys(
        attackers, "opposed"
    )


def test_short_vectors_opposed_by_chance_are_kept() -> None:
    for start in range(0, SIZE - 64, 64):
        contributions = [values[start : start + 64] for values in honest(8, 0.1)]
        outliers = outliers_of(contributions, [100] * 8)
        assert "opposed" not in {refused.code for refused in outliers.values()}


def test_nothing_is_opposed_without_agreement() -> None:
    # Three opposing pairs, as happens when members have converged to the mean of their optima.
    pulls = [noise(number) for number in range(3)]
    assert outliers_of([sign * pull for pull in pulls for sign in (1, -1)], [100] * 6) == {}


def test_oversized_contribution_is_excluded() -> None:
    contributions = honest(8, 0.5)
    contributions[2] *= NORM_MAX * 1.1
    assert {number: refused.code for number, refused in outliers_of(contributions, [100] * 8).items()} == {
        2: "norm"
    }


def test_heavier_contribution_may_have_a_larger_norm() -> None:
    contributions = honest(8, 0.5)
    contributions[2] *= NORM_MAX * 1.8
    weights = [100] * 8
    assert 2 in outliers_of(contributions, weights)
    weights[2] = 200
    assert outliers_of(contributions, weights) == {}


def test_far_ahead_member_is_excluded_without_blame() -> None:
    contributions = honest(8, 0.5)
    contributions[2] *= NORM_MAX * 2.5
    weights = [100] * 8
    weights[2] = 200  # the cap, which may stand for any larger weight
    assert outliers_of(contributions, weights)[2].code == "late"


def test_idle_members_do_not_set_the_median() -> None:
    """All members but one have finished and send only their error-feedback residual."""
    contributions = [0.01 * values for values in honest(8, 0.5)]
    contributions[5] *= 100
    weights = [1] * 8
    weights[5] = 2
    assert outliers_of(contributions, weights) == {}
    zeros = [torch.zeros(SIZE)] * 7
    assert outliers_of([*zeros, noise(1)], [100] * 8) == {}


def test_three_contributions_are_too_few_to_compare() -> None:
    contributions = honest(3, 0.5)
    contributions[1] *= -10
    assert outliers_of(contributions, [100] * 3) == {}


def test_contributions_are_not_modified() -> None:
    contributions = honest(5, 0.5)
    before = [values.clone() for values in contributions]
    outliers_of(contributions, [1, 2, 3, 4, 5])
    assert all(map(torch.equal, contributions, before, strict=True))
    assert 0 < AGREEMENT_MIN < 1


def judged(distances: DistanceCheck, own: Tensor, *pulled: Tensor) -> tuple[list[int], list[int]]:
    judgement = distances.judge(own, pulled)
    assert judgement.excluded == judgement.far | judgement.opposed.keys()
    return sorted(judgement.far), sorted(judgement.opposed)


def after(distance: float, own: Tensor) -> DistanceCheck:
    """Return a check whose history is full of this distance."""
    distances = DistanceCheck()
    for number in range(DISTANCE_HISTORY):
        distances.judge(own, [own + distance * noise(1000 + number)])
    return distances


def test_a_fragment_much_farther_than_usual_is_left_out() -> None:
    own = noise(0)
    distances = after(0.3, own)
    assert judged(distances, own, own + 0.3 * noise(1), noise(2)) == ([1], [])
    assert judged(distances, own, own + 0.29 * FARTHER_MAX * noise(5)) == ([], [])


@pytest.mark.parametrize("size", [0.1, 1.0, 3.0])
def test_reversed_fragment_is_excluded_without_history(size: float) -> None:
    own = noise(0)
    other = 0.5 * own + noise(1)
    assert judged(DistanceCheck(), own, other, -size * other) == ([], [1])


def test_independently_initialized_members_are_not_opposed() -> None:
    distances = DistanceCheck()
    for number in range(1, 200):
        assert judged(distances, noise(0), noise(number)) == ([], [])


@pytest.mark.parametrize("count", [12, 131, 600])
def test_independently_initialized_small_models_are_not_opposed(count: int) -> None:
    """Short independent vectors are often slightly opposed by chance, which must not get honest members banned."""
    own, distances = noise(0)[:count], DistanceCheck()
    for number in range(1, 200):
        assert judged(distances, own, noise(number)[:count]) == ([], [])


def test_reversed_small_model_is_excluded() -> None:
    own = noise(0)[:131]
    assert judged(DistanceCheck(), own, -own - 0.5 * noise(1)[:131]) == ([], [0])


def test_small_distances_always_pass() -> None:
    """Right after a merge all distances are 0, and then they grow."""
    own = noise(0)
    assert judged(after(0.0, own), own, own + (FAR_MIN - 0.02) * noise(1)) == ([], [])
    assert judged(after(0.0, own), own, own + (FAR_MIN + 0.1) * noise(1)) == ([0], [])


def test_distance_check_waits_for_history() -> None:
    own, distances = noise(0), DistanceCheck()
    assert judged(distances, own, own + 0.1 * noise(1), 3 * noise(2)) == ([], [])


def test_distance_check_adapts_when_all_peers_are_far() -> None:
    own = noise(0)
    distances = after(0.1, own)
    left_out = [
        judged(distances, own, noise(100 + number)) == ([0], []) for number in range(DISTANCE_HISTORY)
    ]
    assert left_out[0]
    assert not any(left_out[DISTANCE_HISTORY // 2 + 1 :])


def test_identical_weights_pass() -> None:
    own, distances = noise(0), DistanceCheck()
    for _ in range(5):
        assert judged(distances, own, own, own) == ([], [])
    assert judged(distances, torch.zeros(SIZE), torch.zeros(SIZE)) == ([], [])
