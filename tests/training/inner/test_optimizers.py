"""The flat-vector optimizers match torch's, and the learning rate follows its schedule."""

import math
import subprocess
import sys

import pytest
import torch

from gossamer.training.inner.optimizers import (
    MOMENTUM_MIN,
    learning_rate,
    rate_in_run,
)
from gossamer.training.spec.sections import AdamWSpec, MuonSpec, OptimizerSpec, SgdSpec
from tests.training.inner.bound_optimizers import Bound, gradients


def test_sgd_matches_torch() -> None:
    bound = Bound(SgdSpec(momentum=0.8))
    parameter, expected = bound.expected(torch.optim.SGD, lr=0.05, momentum=0.8)
    for gradient in gradients(bound.layout.total):
        bound.gradient.copy_(gradient)
        bound.optimizer.take_step(0.05)
        expected.step()
        assert torch.allclose(bound.live, parameter, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    "spec",
    [
        AdamWSpec(weight_decay=0.5),
        SgdSpec(weight_decay=0.5, momentum=0.9),
        MuonSpec(weight_decay=0.5),
    ],
    ids=["adamw", "sgd", "muon"],
)
def test_weight_decay_is_decoupled_and_skips_biases(spec: OptimizerSpec) -> None:
    bound = Bound(spec)
    bound.live.fill_(1.0)
    for _ in range(4):
        bound.optimizer.take_step(0.1)
    for span in bound.layout.spans:
        remaining = 0.95**4 if span.kind == "weight" else 1.0
        assert bound.live[span.start : span.stop] == pytest.approx(remaining)
    assert not any(vector.any() for vector in bound.optimizer.state.values())


def test_momentum_is_flushed_to_zero_before_it_is_denormal() -> None:
    bound = Bound(SgdSpec(momentum=0.9))
    bound.gradient.fill_(1.0)
    bound.optimizer.take_step(0.0)
    bound.gradient.zero_()
    for _ in range(700):
        bound.optimizer.take_step(0.0)
    momentum = bound.optimizer.state["momentum"]
    assert 0.9**600 > MOMENTUM_MIN > torch.finfo(torch.float32).tiny
    assert not momentum.any()


def test_adamw_matches_torch() -> None:
    bound = Bound(AdamWSpec(weight_decay=0.0, beta1=0.8, beta2=0.9))
    parameter, expected = bound.expected(torch.optim.AdamW, lr=0.05, betas=(0.8, 0.9), weight_decay=0.0)
    for gradient in gradients(bound.layout.total):
        bound.gradient.copy_(gradient)
        bound.optimizer.take_step(0.05)
        expected.step()
    assert torch.allclose(bound.live, parameter, rtol=1e-4, atol=1e-5)
    assert set(bound.optimizer.state) == {"adam_mean", "adam_square"}
    assert all(vector.shape == bound.live.shape for vector in bound.optimizer.state.values())


@pytest.mark.system
def test_a_step_does_not_import_torchs_compiler() -> None:
    program = (
        "import sys; from gossamer.training.spec.sections import AdamWSpec, MuonSpec;"
        "from tests.training.inner.bound_optimizers import Bound;"
        "Bound(AdamWSpec()).optimizer.take_step(0.1); Bound(MuonSpec()).optimizer.take_step(0.1);"
        "print('torch._dynamo' in sys.modules)"
    )
    shown = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert shown.stdout == "False\n"


@pytest.mark.parametrize(
    "spec", [AdamWSpec(), SgdSpec(weight_decay=0.1), MuonSpec()], ids=["adamw", "sgd", "muon"]
)
def test_state_is_enough_to_resume(spec: OptimizerSpec) -> None:
    bound = Bound(spec)
    sequence = gradients(bound.layout.total)
    for gradient in sequence[:10]:
        bound.gradient.copy_(gradient)
        bound.optimizer.take_step(0.05)
    resumed = Bound(spec)
    resumed.live.copy_(bound.live)
    for name, vector in resumed.optimizer.state.items():
        vector.copy_(bound.optimizer.state[name])
    resumed.optimizer.resume(10)
    for each in (bound, resumed):
        for gradient in sequence[10:]:
            each.gradient.copy_(gradient)
            each.optimizer.take_step(0.05)
    assert torch.equal(bound.live, resumed.live)


@pytest.mark.parametrize(
    "spec",
    [AdamWSpec(), SgdSpec(weight_decay=1.0, momentum=0.999), MuonSpec()],
    ids=["adamw", "sgd", "muon"],
)
def test_steps_keep_weights_finite(spec: OptimizerSpec) -> None:
    """This holds even for the largest weights and the largest clipped gradients."""
    bound = Bound(spec)
    bound.live.fill_(torch.finfo(torch.float32).max)
    bound.live[::2] *= -1
    bound.gradient.copy_(-1000 * bound.live.sign())
    for _ in range(50):
        bound.optimizer.take_step(1.0)
    assert bool(torch.isfinite(bound.live).all())


@pytest.mark.parametrize(
    "spec",
    [AdamWSpec(), SgdSpec(learning_rate=2e-3, warmup_steps=20), MuonSpec()],
    ids=["adamw", "sgd", "muon"],
)
def test_the_rate_warms_up_and_falls_along_a_cosine_to_its_floor(spec: OptimizerSpec) -> None:
    rates = [learning_rate(spec, 220, step) for step in range(240)]
    peak = spec.learning_rate
    assert rates[0] == pytest.approx(peak / 20)
    assert rates[19] == rates[20] == peak
    assert rates[120] == pytest.approx(peak * 0.55)
    assert rates[220:] == pytest.approx([peak * 0.1] * 20)
    assert rates[20:] == sorted(rates[20:], reverse=True)


def test_rate_is_constant_without_warm_up_and_decay() -> None:
    spec = SgdSpec(learning_rate=0.02, warmup_steps=0, min_rate_fraction=1.0)
    assert {learning_rate(spec, 100, step) for step in (0, 1, 50, 99, 1000)} == {0.02}
    assert math.isfinite(learning_rate(spec, 1, 0))


def test_member_at_swarm_speed_uses_its_own_step() -> None:
    spec = AdamWSpec(warmup_steps=10)
    for step in range(100):
        assert rate_in_run(spec, 100, step, (step, step + 1)) == learning_rate(spec, 100, step)


def test_faster_and_slower_members_follow_the_swarm_after_their_warm_up() -> None:
    spec = AdamWSpec(warmup_steps=10)
    assert rate_in_run(spec, 100, 90, (40, 50)) == learning_rate(spec, 100, 50)
    assert rate_in_run(spec, 100, 20, (40, 50)) == learning_rate(spec, 100, 40)
    assert rate_in_run(spec, 100, 3, (40, 50)) == learning_rate(spec, 100, 3)
    # A member that joins late does not warm up beyond the swarm's current rate.
    assert rate_in_run(spec, 100, 9, (98, 99)) == learning_rate(spec, 100, 98)


def test_a_held_rate_falls_linearly_to_almost_zero():
    spec = MuonSpec(learning_rate=1.0, warmup_steps=10, decay_share=0.5, min_rate_fraction=0.0)
    rates = [learning_rate(spec, 1010, step) for step in (4, 10, 510, 760, 1009, 2000)]
    assert rates == pytest.approx([0.5, 1, 1, 0.5, 0.002, 0.002])
