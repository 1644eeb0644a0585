"""Every step counts the same, and slow members do not shorten a fast one's progress."""

import math

import pytest
import torch

from gossamer.gossip.merge.rules.weighting import capped_weights
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.partition_sums import encode_robust
from gossamer.training.outer.robust import Contributor, robust_average
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import parse_run_spec

COUNT = 256
SPANS = (TensorSpan("matrix", 0, COUNT, (COUNT,), "weight"),)


def spec_of(correction="true"):
    return parse_run_spec(f'name = "run"\nouter.variance_correction = {correction}')


def merged(spec, steps, norms=None, agreement=0, streak=20):
    """Return the multiple of each input in the update, including what momentum adds later.

    The inputs are orthogonal, and by default as long as ``steps`` independent steps are.
    """
    norms = torch.tensor(norms or [count**0.5 for count in steps])
    values = [
        EncodedValues(FP32, FP32.encode(row), COUNT) for row in norms[:, None] * torch.eye(len(steps), COUNT)
    ]
    tokens = [max(1, 100 * count) for count in steps]
    members = [
        Contributor(weight, count, agreement, streak, share=1.0, is_established=True)
        for weight, count in zip(capped_weights(tokens, ignore_idle=True), tokens, strict=True)
    ]
    average = robust_average(
        values, members, SPANS, RunMergeRules.of(spec).outer.averaging(holds_buffers=False), seed=b""
    )
    update = FP32.decode(encode_robust(average, FP32, COUNT, None).data, COUNT)
    return (update[: len(steps)] / norms * (average.correction.dispersion or 1000) / 1000).tolist()


@pytest.fixture(params=["true", '"momentum"'])
def spec(request):
    return spec_of(request.param)


@pytest.mark.parametrize(
    ("steps", "multiple"),
    [([6, 1], 0.91), ([6, 1, 1], 0.84), ([6, 3, 2, 1], 0.64), ([30, 1, 1], 0.96), ([6] * 4, 0.5)],
    ids=str,
)
def test_every_step_counts_the_same(spec, steps, multiple):
    assert merged(spec, steps) == pytest.approx([multiple] * len(steps), abs=0.01)


def test_a_run_that_is_not_robust_has_leveled_weights():
    spec = parse_run_spec('name = "run"\nmerge.robust = false\nouter.variance_correction = true')
    assert merged(spec, [6, 1]) == pytest.approx([0.913, 0.152], abs=0.001)
    assert merged(spec, [6, 1, 1]) == pytest.approx([0.354, 0.577, 0.577], abs=0.001)


def test_idle_members_change_nothing(spec):
    assert merged(spec, [6, 1, 0, 0], [2.4, 1, 1, 1]) == pytest.approx(
        [*merged(spec, [6, 1]), 0, 0], abs=0.01
    )


def test_a_long_input_without_more_steps_does_not_set_the_length(spec):
    assert merged(spec, [1] * 4, [1.5, 1, 1, 1])[1] < 0.5


def test_a_short_input_that_claims_many_tokens_does_not_hold_the_others_back(spec):
    assert merged(spec, [10**7, 1, 1, 1], [0.5, 1, 1, 1])[1] > 0.48


def test_a_stranger_gains_nothing_beyond_twice_the_median(spec):
    boasting, *others = merged(for_strangers(spec), [10**7, 1, 1, 1], [7.0, 1, 1, 1], agreement=900)
    assert [7 * boasting, *others] == pytest.approx([1.39, 0.7, 0.7, 0.7], abs=0.01)
    assert math.hypot(7 * boasting, *others) < 2


def test_inputs_that_all_reached_the_minimum_are_not_stretched(spec):
    assert merged(spec, [6, 1, 1], [1.0] * 3) == pytest.approx(merged(spec, [1] * 3))


def test_a_fast_friend_is_left_out_as_too_long_only_after_the_others_warm_up(spec):
    steps, norms = [6, 1, 1], [50.0, 1, 1]
    assert 0 < 50 * merged(spec, steps, norms, streak=0)[0] < 1.5 * 6**0.5
    assert merged(spec, steps, norms)[0] == 0
    assert merged(for_strangers(spec), steps, norms, streak=0)[0] == 0


@pytest.mark.parametrize(("merges", "is_kept"), [(8, False), (12, True)])
@pytest.mark.parametrize("shards", ["", "outer.shards = 4"])
def test_a_friend_with_unusual_data_is_trusted_after_as_many_merges_with_shards(shards, merges, is_kept):
    spec = parse_run_spec(f'name = "run"\n{shards}')
    rows = torch.eye(4, COUNT)
    rows[:, -1] = torch.tensor([1, 1, 1, -0.5])
    values = [EncodedValues(FP32, FP32.encode(row), COUNT) for row in rows]
    member = Contributor(100, 100, 0, merges // spec.model_shards, share=1.0, is_established=True)
    rule = RunMergeRules.of(spec).outer.averaging(holds_buffers=False)
    judgement = robust_average(values, [member] * 4, SPANS, rule, seed=b"").judgement
    assert judgement.opposed == (() if is_kept else (3,))
