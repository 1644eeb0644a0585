"""Variance correction restores the length of each tensor of an averaged pseudo-gradient."""

import pytest
import torch

from gossamer.gossip.merge.rules.weighting import capped_weights
from gossamer.training.codecs import streaming
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.leveling import leveled
from gossamer.training.outer.mixing import MeasuredValues
from gossamer.training.outer.partition_sums import ErrorFeedbackResidual, PartitionAverager, PartitionInput

SIZE = 6000
SPANS = tuple(TensorSpan(str(n), n * SIZE, (n + 1) * SIZE, (SIZE,), "weight") for n in range(4))
COUNT = 4 * SIZE


def noise(seed, count=SIZE):
    return torch.randn(count, generator=torch.Generator().manual_seed(seed)) * 1e-3


def pseudo_gradients():
    """Four members that agree on one tensor, are independent on the next, then opposed, then idle."""
    return [
        torch.cat([noise(0), noise(1 + n), noise(9) * (-1) ** n + noise(10) / 100, torch.zeros(SIZE)])
        for n in range(4)
    ]


def summed(deltas, wire="fp32", *, corrected="rescale", residual=None, tokens=(1, 1, 1, 1)):
    codec, global_weights = UPDATE_CODECS[wire], noise(99, COUNT) * 1000
    inputs = [PartitionInput(codec.encode(delta), tokens[n], False) for n, delta in enumerate(deltas)]
    reference = MeasuredValues.of(global_weights, SPANS)
    averager = PartitionAverager(inputs, codec, global_weights, reference, own=0, compared=False)
    result = averager.sum(residual, corrected=corrected)
    return result, codec.decode(result.data, COUNT)


def test_each_tensor_gets_its_own_factor_between_one_and_the_root_of_the_members():
    result, corrected = summed(pseudo_gradients())
    _, plain = summed(pseudo_gradients(), corrected=None)
    assert result.correction.factors == pytest.approx([1, 2, 2, 1], rel=0.03)
    assert max(result.correction.factors) == 2
    assert corrected[SIZE : 2 * SIZE].norm().item() == pytest.approx(noise(1).norm().item(), rel=0.03)
    assert torch.equal(corrected, plain * torch.tensor(result.correction.factors).repeat_interleave(SIZE))


def test_a_single_contribution_is_unchanged():
    delta = pseudo_gradients()[0]
    assert torch.equal(summed([delta])[1], delta)


def test_steps_of_a_half_speed_member_count_in_full_and_do_not_shorten_the_merge():
    steps = [noise(n, COUNT) for n in range(5)]
    deltas = [steps[0] + steps[1], steps[2] + steps[3], steps[4]]
    _, average = summed(deltas, tokens=(200, 200, 100))
    assert torch.cosine_similarity(average, sum(steps), dim=0).item() == pytest.approx(1, abs=1e-3)
    mean_norm = (2 * deltas[0].norm() + 2 * deltas[1].norm() + deltas[2].norm()).item() / 5
    assert average.norm().item() == pytest.approx(mean_norm, rel=0.03)


def test_newcomers_and_idle_members_keep_their_small_weights():
    assert leveled(capped_weights([800, 700, 400, 1, 800], newcomers=[4], ignore_idle=True)) == [800] * 3 + [
        1,
        87,
    ]


def test_tensors_may_span_several_blocks(monkeypatch):
    whole, _ = summed(pseudo_gradients())
    monkeypatch.setattr(streaming, "STREAM_BLOCK", 4096)
    assert summed(pseudo_gradients())[0].correction.factors == pytest.approx(whole.correction.factors)


def test_error_feedback_carries_the_error_of_the_corrected_average():
    codec, feedback = UPDATE_CODECS["nf2"], ErrorFeedbackResidual(COUNT)
    result, sent = summed(pseudo_gradients(), "nf2", tokens=(9, 8, 4, 1))
    feedback.add(result)
    decoded = [codec.decode(codec.encode(delta), COUNT) for delta in pseudo_gradients()]
    _, exact = summed(decoded, tokens=(9, 8, 4, 1))
    assert torch.allclose(sent + feedback.values(), exact, atol=1e-8)


@pytest.mark.parametrize(
    ("delta_of", "dispersion"),
    [
        (lambda _: noise(0, COUNT), 1000),
        (lambda n: noise(n // 2, COUNT), 1414),
        (lambda n: noise(n, COUNT), 2000),
        (lambda n: noise(0, COUNT) * (-1) ** n + noise(1, COUNT) / 100, 2000),
        (lambda _: torch.zeros(COUNT), None),
    ],
    ids=["equal", "pairs", "independent", "opposed", "idle"],
)
def test_with_momentum_the_average_stays_and_its_dispersion_is_measured(delta_of, dispersion):
    deltas = [delta_of(n) for n in range(4)]
    result, average = summed(deltas, corrected="momentum")
    assert torch.equal(average, summed(deltas, corrected=None)[1])
    assert result.correction.dispersion == (dispersion and pytest.approx(dispersion, rel=0.02))
