"""Error feedback loses nothing, and lets top-k descent converge."""

import pytest
import torch
from torch import Tensor

from gossamer.training.codecs.blocks import E3M0
from gossamer.training.codecs.codec import Codec
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.sparse import TopK
from gossamer.training.kernels import as_tensor
from tests.training.codecs.error_feedback import encode_with_feedback

LOSSY: list[Codec] = [E3M0(), NF2(), TopK()]


def random_values(count: int, seed: int) -> Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("codec", LOSSY, ids=repr)
def test_sent_plus_residual_equals_the_input(codec: Codec) -> None:
    residual, total, sent = torch.zeros(5000), torch.zeros(5000), torch.zeros(5000)
    for round_ in range(20):
        update = random_values(5000, round_)
        total += update
        data, values, residual = encode_with_feedback(codec, update, residual)
        decoded = as_tensor(values)
        torch.testing.assert_close(decoded, codec.decode(data, 5000), rtol=0, atol=0)
        sent += decoded
    torch.testing.assert_close(sent + residual, total, rtol=0, atol=2e-5)


def test_lossless_codec_has_no_residual() -> None:
    assert not encode_with_feedback(FP32, random_values(100, 0), torch.zeros(100)).residual.any()


def test_inputs_are_unchanged_so_encoding_can_be_repeated() -> None:
    values, before = random_values(300, 0), random_values(300, 1)
    copies = values.clone(), before.clone()
    first = encode_with_feedback(E3M0(), values, before)
    assert torch.equal(values, copies[0])
    assert torch.equal(before, copies[1])
    again = encode_with_feedback(E3M0(), values, before)
    assert first.data == again.data
    assert torch.equal(first.residual, again.residual)


def test_non_finite_values_are_rejected() -> None:
    with pytest.raises(ValueError, match="not finite"):
        encode_with_feedback(E3M0(), torch.tensor([1.0, float("inf")]), torch.zeros(2))


def descend(codec: Codec, *, feedback: bool) -> float:
    """Run least squares in 256 dimensions on four workers with different optima, and return the relative error.

    Without feedback, the workers' largest values cancel forever and the small ones are never sent.
    """
    targets = [3 * random_values(256, seed) for seed in range(4)]
    best = torch.stack(targets).mean(0)
    residuals = [torch.zeros(256) for _ in targets]
    x = torch.zeros(256)
    for _ in range(300):
        step = torch.zeros(256)
        for member, target in enumerate(targets):
            data, _, left = encode_with_feedback(codec, x - target, residuals[member])
            step += codec.decode(data, 256)
            if feedback:
                residuals[member] = left
        x -= 0.03 * step / len(targets)
    return ((x - best).norm() / best.norm()).item()


def test_top_k_converges_only_with_error_feedback() -> None:
    assert descend(TopK(one_in=8), feedback=True) < 0.1
    assert descend(TopK(one_in=8), feedback=False) > 0.5
