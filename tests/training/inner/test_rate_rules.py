"""Default learning rates and optimizers follow the model and the run."""

import pytest

from gossamer.training.inner.rate_rules import (
    RATE_FACTOR_MAX,
    ModelScale,
    count_layers,
    rate_factors,
    rate_factors_in_run,
    tuning_rate,
)
from gossamer.training.spec.run_spec import SpecError, parse_run_spec
from gossamer.training.spec.sections import AdamWSpec, WhitenedSpec

DEEP = ModelScale(magnitude=0.19, width=576, layers=30)


def spec_of(more="[model.lora]"):
    return parse_run_spec(f'name = "a"\n[model]\nkind = "huggingface"\ncontext = 64\n{more}')


@pytest.mark.parametrize(
    ("magnitude", "width", "tokens", "factor"),
    [
        (0.018, 4096, 2048, 1),
        (0.02, 80, 128, 2),
        (0.02, 80, 2048, 4),
        (0.02, 80, 10**6, 4),
        (0.04, 320, 128, 2**1.4),
        (0.0, 1, 1, 1),
        (1e9, 1, 128, 12),
    ],
)
def test_rate_follows_the_weights_and_the_batch_within_bounds(magnitude, width, tokens, factor):
    assert rate_factors(ModelScale(magnitude, width, 6), step_tokens=tokens).adamw == pytest.approx(factor)


def test_depth_lowers_the_rate_only_for_adapters():
    assert rate_factors_in_run(spec_of(""), DEEP).adamw == 12 > rate_factors_in_run(spec_of(), DEEP).adamw


def test_long_runs_and_small_batches_get_lower_whitened_rates():
    usual, long, large = (
        rate_factors(DEEP),
        rate_factors(DEEP, steps=16_000),
        rate_factors(DEEP, step_tokens=2048),
    )
    assert (long.a, long.b) == pytest.approx((usual.a / 2, usual.b / 2))
    assert large.a > usual.a
    assert large.b > usual.b


@pytest.mark.parametrize(("batch", "ratio"), [(1, 0.5**0.25), (8, 2**0.5), (32, 2), (64, 2)])
def test_the_whitened_rates_grow_with_steps_of_any_size(batch, ratio):
    usual, scaled = (
        rate_factors_in_run(spec_of(f"[model.lora]\n[train]\nbatch = {each}"), DEEP) for each in (2, batch)
    )
    assert (scaled.a, scaled.b) == pytest.approx((ratio * usual.a, ratio * usual.b))


def test_layers_are_counted_without_their_experts():
    assert (
        count_layers(f"model.layers.{n}.experts.{e}.lora_A.weight" for n in range(12) for e in range(3)) == 12
    )
    assert count_layers(["0.lora_A", "0.1.lora_B", "1.lora_A"]) == 2
    assert count_layers(["fc1.lora_A", "fc2.lora_A"]) == 1


def test_adapters_are_whitened_unless_the_spec_asks_for_adamw():
    assert isinstance(spec_of().optimizer, WhitenedSpec)
    assert isinstance(spec_of("").optimizer, AdamWSpec)
    assert isinstance(spec_of('[model.lora]\n[optimizer]\nkind = "adamw"').optimizer, AdamWSpec)


def test_whitening_needs_adapters():
    with pytest.raises(SpecError, match="whitened needs"):
        spec_of('[optimizer]\nkind = "whitened"')


@pytest.mark.parametrize(("width", "ratio"), [(16, 2), (64, 2), (96, 4 / 3), (4096, 1)])
def test_only_narrow_models_get_a_higher_rate_for_b(width, ratio):
    usual, scaled = (rate_factors_in_run(spec_of(), ModelScale(0.03, each, 2)) for each in (128, width))
    assert scaled.b == pytest.approx(ratio * usual.b)


@pytest.mark.parametrize(("width", "rate"), [(48, 0.002), (128, 0.00078), (1280, 0.00012)])
def test_a_narrow_model_from_scratch_is_tuned_at_a_higher_rate(width, rate):
    assert RATE_FACTOR_MAX * tuning_rate(width) == pytest.approx(rate, rel=0.03)
