"""The outer optimizers match their papers, torch, and the predicted stability limits."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.optimizers import PairSide, nesterov, pair_step
from gossamer.training.spec.sections import nesterov_rate_max, pair_rate_max

seeds = st.integers(0, 2**31)


def pair_contraction(*, rate: float, momentum_factor: float, group: int = 2) -> float:
    """Return the factor by which a ``pair_step`` in random groups scales the variance between members.

    Members drift apart if it exceeds 1. It is the largest eigenvalue of the gradient-free recursion for the
    second moments of distance and momentum. For pairs, a momentum of 0.9 is stable up to a rate of 0.37, and
    0.5 up to 1.49.
    """
    retained = 1.0 - 1.0 / group
    g, m = rate, momentum_factor
    # The rows give the next E[e^2], E[e d] and E[d^2] in terms of the current ones. Subtracting a random
    # group's mean from e leaves the fraction `retained` of its variance.
    moved = torch.tensor([g * g * retained, -2 * m * g * retained, m * m], dtype=torch.float64)
    crossed = moved + torch.tensor([-g * retained, m, 0.0], dtype=torch.float64)
    distance = crossed + torch.tensor([1.0 - g * retained, m, 0.0], dtype=torch.float64)
    return float(torch.linalg.eigvals(torch.stack([distance, crossed, moved])).abs().max())


def random_values(seed: int, count: int = 257) -> Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


@given(seed=seeds)
def test_rate_1_without_momentum_is_exactly_federated_averaging(seed: int) -> None:
    parent, average = random_values(seed), random_values(seed + 1)
    following, momentum = nesterov(parent, average, torch.zeros(257), rate=1.0, momentum_factor=0.0)
    assert torch.equal(following, average)
    assert torch.equal(momentum, parent - average)


def test_two_steps_by_hand() -> None:
    parent, momentum = torch.tensor([1.0]), torch.tensor([0.0])
    # Delta 0.5, m 0.5: 1 - 0.7 (0.5 + 0.9 * 0.5); then Delta 0.085, m 0.535: 0.335 - 0.7 (0.085 + 0.9 * 0.535).
    for average, expected_weight, expected_momentum in [(0.5, 0.335, 0.5), (0.25, -0.06155, 0.535)]:
        parent, momentum = nesterov(parent, torch.tensor([average]), momentum, rate=0.7, momentum_factor=0.9)
        assert parent.item() == pytest.approx(expected_weight, abs=1e-6)
        assert momentum.item() == pytest.approx(expected_momentum, abs=1e-6)


@given(seed=seeds, rate=st.floats(0.1, 1.5), memory=st.floats(0.0, 0.95))
def test_nesterov_matches_torch_sgd(seed: int, rate: float, memory: float) -> None:
    parent, momentum = random_values(seed), torch.zeros(257)
    weights = torch.nn.Parameter(parent.clone())
    optimizer = torch.optim.SGD([weights], lr=rate, momentum=memory, nesterov=memory > 0)
    for step in range(4):
        average = random_values(seed + step + 1)
        weights.grad = weights.detach() - average
        parent, momentum = nesterov(parent, average, momentum, rate=rate, momentum_factor=memory)
        optimizer.step()
        torch.testing.assert_close(parent, weights.detach(), rtol=1e-4, atol=1e-4)


def test_no_input_is_changed() -> None:
    parent, average, momentum = random_values(0), random_values(1), random_values(2)
    copies = [tensor.clone() for tensor in (parent, average, momentum)]
    nesterov(parent, average, momentum, rate=0.7, momentum_factor=0.9)
    side = PairSide(parent, average)
    pair_step(side, [side, PairSide(average, parent)], momentum, rate=0.7, momentum_factor=0.5)
    for tensor, copy in zip((parent, average, momentum), copies, strict=True):
        assert torch.equal(tensor, copy)


@given(seed=seeds, members=st.integers(2, 5), rate=st.floats(0.1, 1.0))
def test_pair_step_over_all_members_matches_nesterov_without_momentum(
    seed: int, members: int, rate: float
) -> None:
    """Pair steps use heavy-ball momentum without look-ahead, so the two agree only at zero momentum."""
    start = random_values(seed)
    group = [PairSide(start, random_values(seed + 1 + member)) for member in range(members)]
    average = weighted_average([(side.end, 1) for side in group])
    expected, _ = nesterov(start, average, torch.zeros(257), rate=rate, momentum_factor=0.0)
    for side in group:
        following, _ = pair_step(side, group, torch.zeros(257), rate=rate, momentum_factor=0.0)
        torch.testing.assert_close(following, expected, rtol=1e-5, atol=1e-5)


def test_pair_step_at_rate_1_without_momentum_is_the_average() -> None:
    group = [PairSide(random_values(2 * member), random_values(2 * member + 1)) for member in range(4)]
    average = weighted_average([(side.end, 1) for side in group])
    for side in group:
        following, _ = pair_step(side, group, torch.zeros(257), rate=1.0, momentum_factor=0.0)
        torch.testing.assert_close(following, average, rtol=1e-5, atol=1e-5)


@given(memory=st.floats(0.0, 0.97))
def test_pairs_are_stable_up_to_the_rate_limit(memory: float) -> None:
    limit = pair_rate_max(memory)
    assert pair_contraction(rate=limit, momentum_factor=memory) < 1.0
    assert pair_contraction(rate=limit + 0.02, momentum_factor=memory) > 1.0


@pytest.mark.parametrize("memory", [0.0, 0.5, 0.9])
def test_nesterov_is_stable_up_to_the_rate_limit(memory: float) -> None:
    """Each round, the members move all the way to the optimum at 0."""

    def after(rate: float) -> float:
        parent, momentum = torch.ones(1, dtype=torch.float64), torch.zeros(1, dtype=torch.float64)
        for _ in range(4000):
            parent, momentum = nesterov(parent, 0 * parent, momentum, rate=rate, momentum_factor=memory)
        return abs(parent.item())

    assert after(nesterov_rate_max(memory)) < 1.0
    assert after(nesterov_rate_max(memory) + 0.02) > 1.0


def spread_after(rounds: int, *, rate: float, memory: float) -> float:
    """Return the per-round factor by which the variance of 64 randomly paired, non-learning members changes."""
    generator = torch.Generator().manual_seed(0)
    count = 64
    starts = torch.randn(count, 200, generator=generator)
    momenta = torch.zeros_like(starts)
    initial_variance = starts.var(0).mean()
    for _ in range(rounds):
        order = torch.randperm(count, generator=generator)
        following, moved = starts.clone(), momenta.clone()
        for left, right in order.view(-1, 2).tolist():
            group = [PairSide(starts[left], starts[left]), PairSide(starts[right], starts[right])]
            for member, side in ((left, group[0]), (right, group[1])):
                following[member], moved[member] = pair_step(
                    side, group, momenta[member], rate=rate, momentum_factor=memory
                )
        starts, momenta = following, moved
    return float((starts.var(0).mean() / initial_variance) ** (1 / rounds))


@pytest.mark.parametrize(("rate", "memory"), [(0.7, 0.5), (0.7, 0.9), (0.3, 0.9), (0.7, 0.0)])
def test_predicted_contraction_matches_simulated_pairs(rate: float, memory: float) -> None:
    measured = spread_after(40, rate=rate, memory=memory)
    assert measured == pytest.approx(pair_contraction(rate=rate, momentum_factor=memory), abs=0.06)


def test_pairs_drift_apart_with_diloco_momentum() -> None:
    assert spread_after(60, rate=0.7, memory=0.9) > 1.0 > spread_after(60, rate=0.7, memory=0.5)
