"""Tests for the accuracy, layer variance and contraction metrics."""

import math
import statistics

import pytest

from gossamer.netsim.plan.registry import parse_scenario, with_changes
from gossamer.netsim.results import Event, Sample, SeedResult
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.scenario import Scenario

DIGITS = parse_scenario("""
name = "digits"
nodes = 4
duration_s = 30
sample_every_s = 1
[run]
name = "digits"
[run.model]
kind = "mlp"
inputs = 64
hidden = [32, 32]
classes = 10
activation = "tanh"
[run.data]
source = "npz"
[run.optimizer]
kind = "sgd"
min_rate_fraction = 1.0
[run.train]
steps = 150
batch = 32
[run.exchange]
every_steps = 5
[run.schedule]
preset = "custom"
phases = [{ until = 1.0, probability = 0.0, merges = 1 }]
[run.merge]
wait_s_max = 5.0
[network]
latency_s = 0.001
[learner]
kind = "torch"
dataset = "digits"
""")

STILL = parse_scenario("""
name = "still"
nodes = 8
duration_s = 50
[run]
name = "still"
init = "per-peer"
outer.kind = "none"
[run.exchange]
every_steps = 10
rule = "mean"
[run.schedule]
preset = "custom"
phases = [{ until = 1.0 }]
[network]
latency_s = 0.001
[machines]
step_s = 0.5
[learner]
noise = 0.0
heterogeneity = 0.0
learning_rate = 1e-12
""")


@pytest.fixture(scope="module")
def apart() -> tuple[SeedResult, list[Sample], list[Event]]:
    """Simulate nodes that never mix and are merged once at the end."""
    return simulated(DIGITS)


def simulated(scenario: Scenario, seed: int = 0) -> tuple[SeedResult, list[Sample], list[Event]]:
    lines: list[Sample | Event | SeedResult] = []
    result = run_seed(scenario, seed, emit=lines.append)
    assert result.verdict == "passed", result.failures
    samples = [line for line in lines if isinstance(line, Sample)]
    return result, samples, [line for line in lines if isinstance(line, Event)]


def test_local_accuracy_precedes_the_merge_and_merged_accuracy_predicts_it(
    apart: tuple[SeedResult, list[Sample], list[Event]],
) -> None:
    result, samples, events = apart
    assert [event.what for event in events].count("commit") == 1
    figures = result.summary
    before = [sample for sample in samples if sample.height == [0] * 4][-1]
    known = [accuracy for accuracy in before.accuracy if accuracy is not None]
    assert figures["local_accuracy"] == pytest.approx(sum(known) / 4, abs=0.05)
    # Merging hurts networks that started apart and never mixed, but the merge is still applied.
    assert figures["merged_accuracy"] < figures["local_accuracy"] - 0.1
    assert figures["merged_accuracy"] == pytest.approx(before.merged_accuracy, abs=0.05)
    assert figures["final_accuracy"] == pytest.approx(figures["merged_accuracy"], abs=0.02)
    assert samples[-1].accuracy == [figures["final_accuracy"]] * 4


def test_steps_to_80_comes_from_the_first_sample_above_80_percent() -> None:
    result, samples, _ = simulated(with_changes(DIGITS, {"run.init": "shared", "run.exchange.rule": "mean"}))
    first = next(
        sample for sample in samples if sample.accuracy and sum(a for a in sample.accuracy if a) / 4 >= 0.8
    )
    steps = [step for step in first.step if step is not None]
    assert result.summary["steps_to_80"] == sum(steps) / 4


def test_steps_to_80_is_nan_if_never_reached() -> None:
    changes = {"run.optimizer.learning_rate": 1e-6, "run.train.steps": 20, "duration_s": 5}
    result, _, _ = simulated(with_changes(DIGITS, changes))
    assert math.isnan(result.summary["steps_to_80"])


def test_plain_averaging_shrinks_layer_variance_to_one_over_n() -> None:
    still = {
        "duration_s": 15,
        "run.train.steps": 15,
        "run.exchange.every_steps": 1,
        "machines.step_s": 0.5,
        "run.optimizer.learning_rate": 1e-9,
        "run.schedule.phases": [{"until": 1.0}],
    }

    def shrunk(rule: str, seed: int) -> float:
        result, _, _ = simulated(with_changes(DIGITS, still | {"run.exchange.rule": rule}), seed)
        return result.summary["variance_ratio_min"]

    # With four nodes mixing at random, some pairs meet twice before others meet once, so take a median.
    plain = statistics.median(shrunk("mean", seed) for seed in range(3))
    assert plain == pytest.approx(1 / 4, rel=0.4)
    assert shrunk("variance_corrected", 0) == pytest.approx(1, abs=0.1)
    alone, samples, _ = simulated(
        with_changes(DIGITS, still | {"run.schedule.phases": [{"until": 1.0, "probability": 0.0}]})
    )
    assert alone.summary["variance_ratio_min"] == pytest.approx(1, abs=1e-6)
    assert samples[-1].variance_ratio == pytest.approx(1, abs=1e-6)


def test_contraction_is_the_deviation_per_mix() -> None:
    one, samples, _ = simulated(STILL)
    assert 0.5 < one.summary["contraction"] < 0.8
    mixes = one.summary["mixes_per_node"]
    first = next(sample.dispersion for sample in samples if sample.dispersion)
    # Dispersion is relative to the norm of a mean that moves a little.
    assert samples[-1].dispersion == pytest.approx(first * one.summary["contraction"] ** mixes, rel=0.5)
    four, _, _ = simulated(with_changes(STILL, {"run.schedule.phases": [{"until": 1.0, "peers": 4}]}))
    assert four.summary["contraction"] < 0.5
    assert 0 < four.summary["mean_drift"] < 2


def test_contraction_is_omitted_if_merges_are_scheduled() -> None:
    result, _, _ = simulated(with_changes(STILL, {"run.schedule.phases": [{"until": 1.0, "merges": 1}]}))
    assert "contraction" not in result.summary
    assert "local_accuracy" not in result.summary


def test_merged_loss_is_reported_before_the_merge_and_in_every_sample(
    apart: tuple[SeedResult, list[Sample], list[Event]],
) -> None:
    result, samples, _ = apart
    # The networks never mixed, so their average loses what each has learned.
    assert result.summary["merged_minus_local"] > 0.5
    before = [sample for sample in samples if sample.height == [0] * 4][-1]
    assert before.merged_loss is not None
    assert samples[-1].merged_loss == pytest.approx(result.summary["final_loss"], abs=1e-6)
    # For a convex loss, the averaged model is never worse than the mean of the individual losses.
    bowl, samples, _ = simulated(with_changes(STILL, {"learner.noise": 1.0, "learner.learning_rate": 0.01}))
    assert bowl.summary["merged_minus_local"] < 0
    for sample in samples[1:]:
        losses = [loss for loss in sample.loss if loss is not None]
        assert sample.merged_loss is not None
        assert sample.merged_loss <= sum(losses) / len(losses)
