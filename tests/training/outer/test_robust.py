"""Robust aggregation leaves out or shortens what could harm an average, and leaves honest inputs alone."""

import dataclasses

import pytest
import torch

from gossamer.node.rules.leveled_outer_rule import LeveledAveraging
from gossamer.training import kernels
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.partition_sums import encode_robust
from gossamer.training.outer.robust import (
    AMONG_FRIENDS,
    AMONG_STRANGERS,
    Contributor,
    RobustRule,
    could_include,
    robust_average,
    sampled_cosines,
)

COUNT, SMALL = 8192, 64
SPANS = (
    TensorSpan(name="gain", start=0, stop=SMALL, shape=(SMALL,), kind="norm"),
    TensorSpan(name="matrix", start=SMALL, stop=COUNT, shape=(COUNT - SMALL,), kind="weight"),
)
MEMBER = Contributor(weight=100, tokens=100, agreement=0, streak=0, share=1.0, is_established=True)


def noise(seed, count=COUNT):
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


def honest(number, *, signal=0.5):
    """With the default signal, two of these have a cosine of 0.2."""
    return signal * noise(0) + noise(1 + number)


def encoded(values, codec=FP32):
    return EncodedValues(codec, codec.encode(values), len(values))


def aggregate(inputs, members=None, *, limits=AMONG_FRIENDS, corrected=None, compares=True, kind=RobustRule):
    rule = kind(compares=compares, correction=corrected, limits=limits)
    members = [dataclasses.replace(MEMBER, **(members or {}).get(n, {})) for n in range(len(inputs))]
    average = robust_average(list(map(encoded, inputs)), members, SPANS, rule, seed=b"seed")
    return FP32.decode(encode_robust(average, FP32, COUNT, None).data, COUNT), average.judgement


def mean(inputs):
    return torch.stack(inputs).mean(0)


@pytest.mark.parametrize("members", [1, 2, 3, 8])
def test_honest_inputs_get_their_plain_average(members):
    inputs = [honest(n) for n in range(members)]
    average, judgement = aggregate(inputs)
    torch.testing.assert_close(average, mean(inputs))
    assert not judgement.opposed + judgement.too_long


def test_variance_correction_restores_the_length_of_the_inputs_that_remain():
    inputs = [honest(n) for n in range(4)]
    average, _ = aggregate([*inputs, 30 * noise(9)], corrected="rescale")
    assert average.norm().item() == pytest.approx(inputs[0].norm().item(), rel=0.03)


@pytest.mark.parametrize("limits", [AMONG_FRIENDS, AMONG_STRANGERS])
@pytest.mark.parametrize(("good", "bad"), [(2, 1), (5, 3)])
@pytest.mark.parametrize(
    ("forged", "reason"),
    [(-honest(9), "opposed"), (-2.5 * honest(9), "opposed"), (5 * noise(20), "too_long")],
)
def test_a_faulty_minority_is_left_out(forged, reason, good, bad, limits):
    inputs = [honest(n) for n in range(good)]
    average, judgement = aggregate([*inputs, *[forged] * bad], limits=limits)
    assert getattr(judgement, reason) == tuple(range(good, good + bad))
    torch.testing.assert_close(average, mean(inputs), atol=0.1, rtol=0)


def test_a_whole_norm_in_one_small_tensor_is_left_out():
    forged = torch.zeros(COUNT)
    forged[:SMALL] = honest(0).norm() / SMALL**0.5
    assert aggregate([honest(0), honest(1), forged])[1].too_long == (2,)


def test_zeros_get_no_weight_whatever_they_claim():
    inputs = [honest(n) for n in range(5)]
    boasts = {n: {"weight": 200, "tokens": 10**9} for n in (5, 6, 7)}
    torch.testing.assert_close(aggregate([*inputs, *[torch.zeros(COUNT)] * 3], boasts)[0], mean(inputs))


def test_copies_count_as_one_input():
    factors = aggregate([*(honest(n) for n in range(5)), *[noise(20)] * 3])[1].factors
    assert factors == pytest.approx([1] * 5 + [1 / 3] * 3, rel=0.02)


def test_weak_opposition_is_found_over_several_merges():
    inputs, members, merges = (
        [*(honest(n, signal=0.2) for n in range(5)), *(-honest(n, signal=0.2) for n in (5, 6, 7))],
        {},
        0,
    )
    while (judgement := aggregate(inputs, members)[1]).opposed != (5, 6, 7):
        members, merges = {n: {"agreement": a} for n, a in enumerate(judgement.agreements)}, merges + 1
        assert merges < 5
    assert merges > 0


def test_only_friends_tolerate_a_member_that_has_gradually_come_to_oppose_them():
    inputs = [honest(0), honest(1), honest(2), -honest(3)]
    members = {n: {"agreement": 900, "streak": 50} for n in range(3)} | {3: {"agreement": -700, "streak": 50}}
    assert aggregate(inputs, members)[1].opposed == ()
    assert aggregate(inputs, members, limits=AMONG_STRANGERS)[1].opposed == (3,)
    assert aggregate(inputs, members | {3: {"agreement": 900, "streak": 50}})[1].opposed == (3,), (
        "it has turned"
    )


def test_nobody_is_left_out_if_there_is_no_majority():
    inputs = [honest(0), honest(1), -honest(2), -honest(3)]
    assert aggregate(inputs, limits=AMONG_STRANGERS)[1].opposed == ()


@pytest.mark.parametrize(
    ("limits", "agreement", "kept"),
    [(AMONG_FRIENDS, 800, 1.0), (AMONG_STRANGERS, 800, 0.25), (AMONG_FRIENDS, -100, 1.5 * 10**0.5 / 8)],
)
def test_a_fast_member_keeps_its_length_if_it_agrees_and_is_a_friend(limits, agreement, kept):
    fast = {2: {"weight": 200, "tokens": 1000, "agreement": agreement}}
    judgement = aggregate([honest(0), honest(1), 8 * honest(2)], fast, limits=limits)[1]
    assert judgement.clips[2] == pytest.approx(kept, rel=0.05)


def test_a_crowd_of_newcomers_is_judged_by_the_established_members():
    newcomers = {n: {"is_established": False, "share": 0.02} for n in range(2, 12)}
    _, judgement = aggregate([honest(0), honest(1), *(-honest(n) for n in range(2, 12))], newcomers)
    assert judgement.opposed == tuple(range(2, 12))


def test_a_single_newcomer_is_compared_with_the_founder():
    _, judgement = aggregate([honest(0), honest(1)], {1: {"is_established": False}}, limits=AMONG_STRANGERS)
    assert judgement.agreements[1] == 250


@pytest.mark.parametrize("judges", [1, 3])
def test_newcomers_that_send_the_same_update_count_as_one(judges):
    inputs = [honest(n, signal=1.0) for n in range(judges + 4)] + [honest(20, signal=1.0)] * 5
    newcomers = {n: {"is_established": False} for n in range(judges, len(inputs))}
    _, judgement = aggregate(inputs, newcomers, limits=AMONG_STRANGERS)
    assert judgement.factors == pytest.approx([1.0] * (judges + 4) + [0.2] * 5, rel=0.02)


def test_a_run_that_keeps_outliers_applies_only_the_shares():
    inputs = [honest(0), honest(1), -5 * honest(2)]
    average, _ = aggregate(inputs, {2: {"share": 0.5}}, compares=False)
    torch.testing.assert_close(average, (inputs[0] + inputs[1] + inputs[2] / 2) / 2.5)


@pytest.mark.parametrize("seed", range(40))
def test_any_inputs_have_a_finite_sum(seed):
    generator = torch.Generator().manual_seed(seed)

    def draw(*choices):
        return choices[torch.randint(len(choices), (), generator=generator)]

    count = draw(1, 2, 3, 4, 7)
    inputs = [
        draw(0.0, 1e-42, 1e-20, 1.0, -1.0, 1e15) * honest(draw(0, n), signal=draw(0, 9)) for n in range(count)
    ]
    members = {
        n: {
            "weight": (tokens := draw(1, 2, 2**40)),
            "tokens": tokens,
            "agreement": draw(-1000, 0, 1000),
            "is_established": n == 0 or draw(True, False),
        }
        for n in range(count)
    }
    average, judgement = aggregate(
        inputs,
        members,
        limits=draw(AMONG_FRIENDS, AMONG_STRANGERS),
        corrected=draw("rescale", "momentum", None),
        kind=draw(RobustRule, LeveledAveraging),
    )
    assert average.isfinite().all()
    assert all(-1000 <= agreement <= 1000 for agreement in judgement.agreements)


def test_sums_are_identical_without_the_kernels(monkeypatch):
    codec, rule = (
        UPDATE_CODECS["nf2"],
        RobustRule(compares=True, correction="rescale", limits=AMONG_STRANGERS),
    )

    def summed():
        values = [encoded((1 + n / 4) * honest(n), codec) for n in range(5)]
        average = robust_average(values, [MEMBER] * 5, SPANS, rule, seed=b"seed")
        return bytes(encode_robust(average, codec, COUNT, None).data), average.judgement

    expected = summed()
    monkeypatch.setattr(kernels, "_library", None)
    assert summed() == expected


def test_cosines_of_a_large_partition_are_sampled_by_the_seed():
    count = 1 << 19
    values = [encoded(noise(0, count) + noise(n, count)) for n in (1, 2)]
    cosines = [sampled_cosines(values, count, seed)[0, 1] for seed in (b"a", b"a", b"b")]
    assert cosines[0] == cosines[1] != cosines[2]
    assert cosines == pytest.approx([0.5] * 3, abs=0.02)


@pytest.mark.parametrize(("factor", "expected"), [(1, True), (-1, False), (5, False)])
def test_an_average_resembles_its_inputs(factor, expected):
    average = factor * mean([honest(n) for n in range(4)])
    assert could_include(encoded(average), encoded(honest(0)), count=COUNT, seed=b"") == expected
