"""Muon orthogonalizes steps of any shape and matches torch's implementation."""

from collections.abc import Callable

import msgspec
import pytest
import torch
from torch import Tensor

from gossamer.training.inner import muon
from gossamer.training.inner.muon import orthogonalise_
from gossamer.training.inner.optimizers import MOMENTUM_MIN
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from gossamer.training.spec.sections import AdamWSpec, MuonSpec
from tests.training.inner.bound_optimizers import Bound, gradients

SHAPES = [(12, 12), (12, 48), (48, 12), (30, 40), (3, 200), (1, 7), (7, 1), (1, 1)]


def random_matrix(shape: tuple[int, int], seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def orthogonalised(matrix: Tensor) -> Tensor:
    result = matrix.clone()
    list(orthogonalise_([result]))
    return result


@pytest.mark.parametrize("shape", SHAPES)
def test_singular_vectors_stay_and_singular_values_come_close_to_one(shape: tuple[int, int]) -> None:
    matrix = random_matrix(shape)
    left, values, right = torch.linalg.svd(matrix, full_matrices=False)
    projected = left.mT @ orthogonalised(matrix) @ right.mT
    # The iteration amplifies a small singular value by at most 484 times.
    expected = (values / values.norm()) > 5e-3
    assert torch.allclose(projected, projected.diagonal().diag(), atol=1e-4)
    assert bool(((projected.diagonal() > 0.6) & (projected.diagonal() < 1.3))[expected].all())


def test_wide_matrix_shortcut_matches_even_at_low_rank() -> None:
    wide = torch.stack(
        [
            random_matrix((16, 64)),
            random_matrix((16, 2)) @ random_matrix((2, 64), 1),
            1e-3 * random_matrix((16, 64), 2),
        ]
    )
    wide /= torch.linalg.matrix_norm(wide, keepdim=True)
    assert torch.allclose(muon._iterate_squares(wide), muon._iterate(wide), atol=1e-4)


def test_result_does_not_depend_on_batching(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    matrices = [random_matrix(shape, seed) for seed in range(3) for shape in SHAPES]
    alone = [orthogonalised(matrix) for matrix in matrices]
    for at_once in (muon.ELEMENTS_AT_ONCE, 1000, 1):
        monkeypatch.setattr(muon, "ELEMENTS_AT_ONCE", at_once)
        together = [matrix.clone() for matrix in matrices]
        list(orthogonalise_(together))
        assert all(torch.allclose(*pair, atol=1e-5) for pair in zip(alone, together, strict=True))


def test_zero_matrix_stays_zero() -> None:
    assert not orthogonalised(torch.zeros(4, 9)).any()


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="torch has Muon from 2.9 on")
def test_matrices_match_torch_muon_and_the_rest_match_adamw() -> None:
    bound = Bound(MuonSpec(weight_decay=0.2, learning_rate=0.02, adamw_learning_rate=0.01))
    adamw = Bound(AdamWSpec(weight_decay=0.2))
    spans = {span.name: span for span in bound.layout.spans if span.kind == "weight"}
    assert len(spans) == 2
    weights = {
        name: bound.live[span.start : span.stop].view(span.shape).clone() for name, span in spans.items()
    }
    expected = torch.optim.Muon(weights.values(), lr=0.02, weight_decay=0.2, momentum=0.95)
    for gradient in gradients(bound.layout.total):
        for each in (bound, adamw):
            each.gradient.copy_(gradient)
        for name, span in spans.items():
            weights[name].grad = gradient[span.start : span.stop].view(span.shape)
        expected.step()
        bound.optimizer.take_step(0.02)
        adamw.optimizer.take_step(0.01)
    for span in bound.layout.spans:
        moved = bound.live[span.start : span.stop]
        if span.name in spans:
            # Torch computes in bf16 on every device.
            assert torch.allclose(moved, weights[span.name].flatten(), atol=0.02)
        else:
            assert torch.equal(moved, adamw.live[span.start : span.stop])


def test_state_vectors_cover_only_their_parameters() -> None:
    bound = Bound(MuonSpec())
    sizes = {name: vector.numel() for name, vector in bound.optimizer.state.items()}
    biases = 5 + 3
    matrices = bound.layout.total - biases
    assert sizes == {"muon_momentum": matrices, "adam_mean": biases, "adam_square": biases}


def test_momentum_decays_to_exactly_zero() -> None:
    bound = Bound(MuonSpec(momentum=0.5))
    bound.gradient.fill_(1.0)
    for _ in range(120):
        bound.optimizer.take_step(0.0)
        bound.gradient.zero_()
    assert MOMENTUM_MIN > 0.5**100
    assert not bound.optimizer.state["muon_momentum"].any()


@pytest.fixture(params=["text", "labels"])
def muon_spec(request: pytest.FixtureRequest, spec: RunSpec, labelled_spec: RunSpec) -> RunSpec:
    chosen = spec if request.param == "text" else labelled_spec
    return msgspec.structs.replace(chosen, optimizer=MuonSpec(warmup_steps=5))


def test_a_trainer_learns_with_muon_and_resumes_bit_for_bit(
    muon_spec: RunSpec, make_trainer: Callable[..., Trainer]
) -> None:
    whole, stopped = make_trainer(muon_spec), make_trainer(muon_spec)
    before = whole.evaluate()
    whole.run_slice(40)
    assert whole.evaluate() < before - 0.8
    stopped.run_slice(13)
    resumed = make_trainer(muon_spec)
    resumed.load(stopped.save())
    resumed.run_slice(27)
    assert torch.equal(whole.read(), resumed.read())


def test_muon_spec_has_defaults() -> None:
    named = parse_run_spec('name = "a"\n[optimizer]\nkind = "muon"\n').optimizer
    assert isinstance(named, MuonSpec)
    assert named == parse_run_spec('name = "a"').optimizer
