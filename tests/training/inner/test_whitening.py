"""Whitening evens out a gradient's directions, and stays bounded whatever the gradient is."""

import math
from unittest import mock

import pytest
import torch

from gossamer.training.inner import whitening
from gossamer.training.inner.optimizers import build_optimizer, learning_rate
from gossamer.training.inner.rate_rules import RateFactors
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.inner.whitening import AdapterMatrix, Whitener
from gossamer.training.inner.workload import workload_of
from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.spec.sections import WhitenedSpec
from tests.devices.runs import FROZEN_A, LORA, make_run, relative_error, whitened

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def rms(values):
    return values.square().mean().sqrt().item()


def updates_for(gradients, side="A"):
    whitener = Whitener([AdapterMatrix(side, gradients.shape[1:])], CPU)
    updates = torch.stack([whitener.updates([gradient], 0.0)[0].clone() for gradient in gradients])
    assert whitening.check_state(whitener.state) is None
    return updates


@pytest.mark.parametrize("axis", [1, 2], ids=["rank", "width"])
def test_a_dominant_direction_no_longer_dominates(axis):
    noise = torch.randn(60, 8, 128).movedim(axis, 2)
    direction = torch.randn(noise.shape[2]).sign() / math.sqrt(noise.shape[2])
    gradients = noise + 30 * (noise @ direction)[..., None] * direction
    updates = updates_for(gradients.movedim(2, axis)).movedim(axis, 2)
    assert rms(gradients @ direction) > 2.7 * rms(gradients)
    assert rms(updates[40:] @ direction) < 1.5
    assert rms(updates[-1]) == pytest.approx(1, rel=1e-3)


def test_updates_ignore_the_gradients_scale_and_orientation():
    gradients = torch.randn(10, 8, 24)
    scaled = gradients * torch.logspace(-8, 8, 10)[:, None, None]
    assert relative_error(updates_for(scaled.mT, "B").mT, updates_for(gradients)) < 1e-2


@pytest.mark.parametrize("shape", [(1, 1), (1, 300), (4, 2), (16, 4096), (37, 50)], ids=str)
@pytest.mark.parametrize("kind", ["constant", "one element", "after zeros"])
def test_degenerate_gradients_give_bounded_descent_directions(shape, kind):
    gradients = torch.zeros(26, *shape)
    if kind == "constant":
        gradients += 1
    elif kind == "one element":
        gradients[:, 0, 0] = 1
    gradients[17:].normal_()
    for gradient, update in zip(gradients, updates_for(gradients), strict=True):
        assert rms(update) < 1.01
        assert (gradient * update).sum() > 0 if gradient.any() else not update.any()


@pytest.mark.parametrize("value", [math.nan, math.inf, -1e30])
def test_a_gradient_that_overflows_counts_as_zero(value):
    spoiled = torch.randn(10, 4, 16)
    zeroed = spoiled.clone()
    spoiled[2, 1, 1], zeroed[2] = value, 0
    assert torch.equal(updates_for(spoiled), updates_for(zeroed))


def test_matrices_share_eigendecompositions_without_affecting_each_other(monkeypatch):
    monkeypatch.setattr(whitening, "VISITING_VALUES", 2 * 8 * 16)
    matrices = [AdapterMatrix("A", (8, 16)), AdapterMatrix("B", (16, 8))] * 3
    gradients = [torch.randn(17, *matrix.shape) for matrix in matrices]
    whitener = Whitener(matrices, CPU)
    with mock.patch("torch.linalg.eigh", wraps=torch.linalg.eigh) as eigh:
        for step in zip(*gradients, strict=True):
            updates = whitener.updates(step, 0.0)
    assert eigh.call_count == 2 * (whitening.EARLY_REFRESHES + 2)
    for matrix, own, update in zip(matrices, gradients, updates, strict=True):
        assert relative_error(update, updates_for(own, matrix.side)[-1]) < 1e-2


def test_a_b_and_token_rows_each_have_their_own_rate():
    names = ["q.lora_A.default.weight", "embed.token_deltas.default.weight", "q.lora_B.default.weight"]
    spans = tuple(TensorSpan(name, 16 * at, 16 * at + 16, (4, 4), "weight") for at, name in enumerate(names))
    live, gradient = torch.zeros(48), torch.randn(48)
    spec, factors = WhitenedSpec(momentum=0.0, a_rate_ratio=10), RateFactors(adamw=2, a=3, b=5)
    build_optimizer(spec, ParameterLayout(spans, (0, 48)), live, gradient, factors).take_step(1e-4)
    assert [rms(part) for part in live.split(16)] == pytest.approx([30e-4, 2e-4, 5e-4], rel=1e-3)
    assert torch.allclose(live[16:32], -2e-4 * gradient[16:32].sign())


def test_the_rate_decays_linearly():
    spec = WhitenedSpec(learning_rate=1.0, min_rate_fraction=0.2)
    assert [learning_rate(spec, 110, step) for step in (0, 10, 35, 200)] == pytest.approx([0.1, 1, 0.8, 0.2])


@pytest.fixture(scope="module", params=[LORA, FROZEN_A], ids=["A and B", "only B"])
def run(request, tmp_path_factory):
    return whitened(make_run(tmp_path_factory.mktemp("whitened"), request.param))


def test_a_trainer_learns_and_resumes_exactly_between_refreshes(run):
    first, second = run.trainer("cpu"), run.trainer("cpu")
    initial = first.evaluate()
    first.run_slice(6)
    second.load(first.save())
    for trainer in (first, second):
        trainer.run_slice(4)
    assert first.save() == second.save()
    assert first.evaluate() < initial


def test_a_checkpoint_with_an_impossible_state_is_refused(run):
    trainer = run.trainer("cpu")
    trainer._optimizer.state["variances"][0] = -1
    with pytest.raises(CheckpointError, match="variances has an element outside"):
        trainer.load(trainer.save())


def test_the_memory_plan_counts_the_whole_state(run):
    workload = workload_of(run.spec, (run.base / "config.json").read_text())
    state = run.trainer("cpu")._optimizer.state
    assert 2 * workload.trained + workload.extra_state == sum(map(len, state.values()))
