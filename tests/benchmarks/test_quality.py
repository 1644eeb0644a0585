"""The quality benchmark compares methods on equal work, counts their traffic, and reuses stored results."""

from __future__ import annotations

import math
from pathlib import Path

import msgspec
import pytest
import torch

from benchmarks.quality import methods as quality
from benchmarks.quality.methods import (
    FROM_SCRATCH,
    MUON,
    MUON_SWARM,
    TABLES,
    Method,
    digest,
    rows,
    verdict,
)
from benchmarks.quality.plot import draw
from benchmarks.quality.spec import base_spec
from benchmarks.quality.swarms import swarm
from benchmarks.quality.trials import Trial, TrialResult, alone, data_parallel, initial_state, trainers
from benchmarks.stored_results import ResultStore
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec
from tests.netsim.world.text_runs import small_corpus

TINY = GptSpec(layers=2, width=16, heads=2, context=16)
STEPS = 40


@pytest.fixture(scope="module")
def corpus() -> Corpus:
    return small_corpus()


def tiny(changes: dict[str, object]) -> RunSpec:
    spec = base_spec(STEPS, 1, changes)
    return msgspec.structs.replace(
        spec, model=TINY, data=msgspec.structs.replace(spec.data, held_out_bytes=4096)
    )


def trial_of(name: str) -> Trial:
    changes = next(method.changes for method in FROM_SCRATCH if method.name == name)
    if changes.get("exchange", {}).get("fragments", 1) > TINY.layers:
        changes = changes | {"exchange": changes["exchange"] | {"fragments": TINY.layers}}
    return Trial(spec=tiny(changes), nodes=3)


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize(
    "method", [method for method in FROM_SCRATCH if method.mode == "swarm"], ids=lambda m: m.name
)
def test_every_method_trains_a_swarm_to_completion(corpus: Corpus, method: Method) -> None:
    outcome = swarm(trial_of(method.name), corpus, seed=1)
    assert 2.0 < outcome.loss < math.log(256)
    assert 2.0 < outcome.local_loss < math.log(256)
    assert outcome.merges >= 1
    # Peak traffic stays within the link rate. Frame headers are not counted.
    assert 0 < outcome.peak_bytes_per_s <= 20e6 / 8
    assert outcome.time_s >= STEPS * 0.1


def test_final_only_merge_sends_each_partition_about_twice(corpus: Corpus) -> None:
    outcome = swarm(trial_of("final-only"), corpus, seed=1)
    one_way = 4 * TINY.parameters * 2 / 3
    assert 2 * one_way < outcome.bytes_per_node < 2 * one_way + 60_000


def test_trial_is_deterministic(corpus: Corpus) -> None:
    trial = trial_of(MUON_SWARM)
    assert swarm(trial, corpus, seed=1) == swarm(trial, corpus, seed=1)


def test_data_parallel_baseline_averages_the_gradients_of_all_parts(corpus: Corpus) -> None:
    trial = Trial(spec=tiny({}), nodes=3)
    outcome, model = data_parallel(trial, corpus)
    assert model.step == STEPS
    assert outcome.bytes_per_node == STEPS * 8 * TINY.parameters * 2 / 3
    # One step by hand: the gradient of the mean is the mean of the gradients.
    nodes = trainers(trial, corpus)
    gradients = []
    for node in nodes:
        inputs, targets = node.task.batch(0)
        node._gradient.zero_()
        torch.nn.functional.cross_entropy(node._model(inputs).flatten(0, -2), targets.flatten()).backward()
        gradients.append(node._gradient.clone())
    _, once = data_parallel(trial, corpus, until=1)
    mean = torch.stack(gradients).mean(0)
    mean *= min(1.0, trial.spec.optimizer.clip_norm / mean.norm().item())
    torch.testing.assert_close(once._gradient, mean, rtol=1e-4, atol=1e-6)


def test_local_training_sends_nothing_and_learns(corpus: Corpus) -> None:
    outcome = alone(Trial(spec=tiny({}), nodes=3), corpus)
    assert outcome.bytes_per_node == 0
    assert 2.0 < outcome.loss < math.log(256)


def test_swarm_can_start_from_a_data_parallel_checkpoint(corpus: Corpus) -> None:
    trial = msgspec.structs.replace(trial_of("early-dense"), start_step=20)
    _, model = data_parallel(trial, corpus, until=20)
    state = initial_state(trial, corpus, model)
    node = trainers(trial, corpus)[1]
    node.load(state)
    assert node.step == 20
    for name, tensor in model.layout.views(model.read()).items():
        assert torch.equal(node.layout.views(node.read())[name], tensor)
    outcome = swarm(trial, corpus, seed=1, start=state)
    assert outcome.time_s >= 20 * 0.1
    assert outcome.loss < model.evaluate() - 0.5
    assert outcome.loss < data_parallel(trial, corpus)[0].loss


def test_stored_outcomes_are_not_recomputed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = next(table for table in TABLES if table.name == "common-start")
    start_steps: list[int] = []

    def train(trial: Trial, *_: object, **__: object) -> TrialResult:
        start_steps.append(trial.start_step)
        return outcome_with(2.0, 100e6)

    monkeypatch.setattr(quality, "trained", train)
    monkeypatch.setattr(quality, "_text", small_corpus)
    file = tmp_path / "quality" / "outcomes.jsonl"
    for _ in range(2):
        stored = ResultStore(file, quality.TrialRow)
        for key, trial in quality.missing([(table, method, 1) for method in table.methods], stored).items():
            stored.add(quality.run_trial(key, *trial))
        exact, chosen = (
            quality.stored_outcome(table, method, seed=1, store=stored) for method in table.methods
        )
        # The data-parallel run covers all steps, but only its second half is compared.
        assert (exact.loss, exact.bytes_per_node) == (2.0, 50e6)
        assert chosen.bytes_per_node == 100e6
    assert start_steps == [0, 1000]


def test_stored_outcome_is_keyed_by_its_trial() -> None:
    trial = trial_of(MUON_SWARM)
    digests = {
        digest(trial, "swarm"),
        digest(trial, "alone"),
        digest(msgspec.structs.replace(trial, nodes=4), "swarm"),
        digest(msgspec.structs.replace(trial, start_step=1), "swarm"),
        digest(trial_of("DiLoCo, H = 50"), "swarm"),
    }
    assert len(digests) == 5
    assert digest(trial, "swarm") in digests


def outcome_with(loss: float, sent: float) -> TrialResult:
    return TrialResult(
        loss=loss,
        bytes_per_node=sent,
        peak_bytes_per_s=1e6,
        time_s=10.0,
        merges=3,
        local_loss=3.0,
    )


def test_table_compares_with_data_parallel_training(tmp_path: Path) -> None:
    methods = [Method("data-parallel"), Method("ours")]
    outcomes = {
        "data-parallel": [outcome_with(2.0, 100e6)] * 2,
        "ours": [outcome_with(2.1, 1e6), outcome_with(2.3, 1e6)],
    }
    head, first, second = rows(methods, outcomes)
    assert first[:6] == ["data-parallel", "2.0000 ± 0.0000", "+0.0", "3.0000", "100.0", "1 ×"]
    assert second[:6] == ["ours", "2.2000 ± 0.1000", "+10.0", "3.0000", "1.0", "100 ×"]
    assert len(head) == len(second)
    assert rows(methods, outcomes | {"ours": [outcome_with(2.1, 1e6)]})[2][1] == "2.1000"
    draw(outcomes, tmp_path / "new" / "table.png", baseline="data-parallel", highlighted="ours")
    assert (tmp_path / "new" / "table.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("loss", "sent", "met"), [(1.9, 1e6, True), (1.9, 2e6, False), (2.0, 1e6, False), (1.5, 1e6, True)]
)
def test_target_method_is_checked_against_its_target(loss: float, sent: float, met: bool) -> None:
    table = next(table for table in TABLES if table.name == "four-nodes")
    outcomes = {
        "data-parallel": [outcome_with(2.0, 100e6)],
        MUON: [outcome_with(1.8, 100e6)],
        MUON_SWARM: [outcome_with(loss, sent)],
    }
    result, sentence = verdict(table, outcomes)
    assert result is met
    assert sentence.startswith("**Shown:**" if met else "**Not shown:**")
