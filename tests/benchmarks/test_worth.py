"""The worth benchmark tunes its baselines, pads merges, reuses stored trials and checks its targets."""

import math
from dataclasses import replace

import pytest
import torch

from benchmarks.quality.lockstep import with_overrides
from benchmarks.quality.spec import base_spec, muon_recipe
from benchmarks.quality.worth import __main__ as command
from benchmarks.quality.worth import baselines, rows, swarms, workloads
from benchmarks.quality.worth.baselines import Baseline, Baselines
from benchmarks.quality.worth.padding import PaddedCodec
from benchmarks.quality.worth.report import RowResult, missed_targets
from benchmarks.quality.worth.rows import ROWS, Row
from benchmarks.quality.worth.store import NotMeasured, Outcome, Trials
from benchmarks.quality.worth.workloads import BATCH, CODE_14M, FULL, SCRATCH, miniature
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.streaming import STREAM_BLOCK, EncodedValues, block_slices, encode_difference
from gossamer.training.data.windows import IGNORE_INDEX
from gossamer.training.inner.language_task import LanguageTask
from tests.netsim.world.test_world import small_corpus

ROW = {row.name: row for row in ROWS}


@pytest.fixture
def trained(monkeypatch):
    """Replace the training of baselines with a formula, and return the specs that were trained."""
    specs = []

    def train(workload, spec):
        specs.append(spec)
        optimizer, machines = spec.optimizer, spec.train.batch // BATCH
        best_rate = workload.first_rate * machines * workload.steps / spec.train.steps
        mistuning = math.log(optimizer.learning_rate / best_rate) ** 2 + (optimizer.momentum - 0.5) ** 2
        return Outcome(loss=10 - math.log(spec.train.steps * machines**0.5) + mistuning)

    monkeypatch.setattr(baselines, "_train", train)
    return specs


def test_each_baseline_gets_its_own_rate_and_momentum(trained, tmp_path):
    tuned = Baselines(SCRATCH, Trials(tmp_path / "kept", run_missing=True))
    settings = [(best.steps, best.rate, best.momentum) for best in (*tuned.alone(), tuned.data_parallel(4))]
    assert settings == [(300, 0.02, 0.5), (600, 0.01, 0.5), (1200, 0.005, 0.5), (300, 0.08, 0.5)]
    assert len(trained) == len(set(trained))


def test_best_rate_at_the_edge_of_the_grid_is_an_error(trained, tmp_path, monkeypatch):
    monkeypatch.setattr(baselines, "RATE_GRID", range(-2, 3))
    with pytest.raises(RuntimeError, match="edge"):
        Baselines(SCRATCH, Trials(tmp_path / "kept", run_missing=True)).alone()


def test_trial_that_another_process_stored_is_not_repeated(tmp_path):
    first, second = (Trials(tmp_path / "kept", run_missing=True) for _ in range(2))
    with pytest.raises(NotMeasured):
        Trials(tmp_path / "kept", run_missing=False).outcome("test-key", "", pytest.fail)
    diverged = first.outcome("test-key", "", lambda: Outcome(loss=math.nan))
    assert diverged.loss > 1e6
    assert second.outcome("test-key", "", pytest.fail) == diverged


def test_command_writes_the_page_and_keeps_baselines_when_the_recipe_changes(trained, tmp_path, monkeypatch):
    swarm_specs = []

    def train_swarm(row, spec):
        swarm_specs.append(spec)
        return Outcome(loss=10 - math.log(900), time_s=45.0, merges=10)

    monkeypatch.setattr(swarms, "train", train_swarm)
    monkeypatch.setattr(command, "ROWS", [ROW["scratch/4"]])
    monkeypatch.setattr(command, "_set_up_process", lambda: None)
    page, kept = tmp_path / "page.md", tmp_path / "kept"
    page.write_text(command.PAGE.read_text("utf-8"), "utf-8")
    arguments = ["--page", str(page), "--kept", str(kept)]
    assert command.main(arguments) == 0
    assert "| 4 members | **2.00** | 2.00, 2.00 | - |" in page.read_text("utf-8")

    trained.clear()
    stored = kept.read_bytes()
    command.main(arguments)
    command.main([*arguments, "--seeds", "1", "--set", "exchange.every_steps=7"])
    assert [spec.exchange.every_steps == 7 for spec in swarm_specs] == [False, False, True]
    assert kept.read_bytes() == stored

    changed = with_overrides(rows.default_run("worth"), ["optimizer.warmup_steps=3"])
    monkeypatch.setattr(rows, "default_run", lambda name: changed)
    command.main(arguments)
    assert len(swarm_specs) == 5
    assert trained == []


def result_of(name, worth, data_parallel=4.0):
    row = ROW[name]
    steps = row.workload.steps
    losses = {Baseline(row.workload, 1, steps * length, 0, 0): [-math.log(length)] for length in (1, 8)}
    losses[Baseline(row.workload, 4, steps, 0, 0)] = [-math.log(data_parallel)]
    return RowResult(row, [Outcome(loss=-math.log(worth), time_s=steps * row.step_s)], losses)


@pytest.mark.parametrize(
    ("name", "data_parallel", "target"),
    [
        ("14m-code/4", 4.0, 3.0),
        ("14m-code/4", 3.0, 2.7),
        ("14m-code/2", 1.5, 1.7),
        ("14m-code/8b", 4.0, 3.2),
        ("14m-code/uneven", 4.0, 1.95),
        ("full/4", 4.0, 1.15),
    ],
)
def test_rows_are_checked_against_their_targets(name, data_parallel, target):
    assert not list(missed_targets([result_of(name, target + 0.01, data_parallel)]))
    (missed,) = missed_targets([result_of(name, target - 0.01, data_parallel)])
    assert missed == f"{name} is worth {target - 0.01:.2f}, but its target is {target:.2f}"


@pytest.mark.parametrize("wire", ["nf2", "e3m0", "int8"])
def test_padding_changes_the_size_but_not_the_values(wire):
    plain, count = UPDATE_CODECS[wire], STREAM_BLOCK + 1001
    padded, values = PaddedCodec(plain, 6.3), torch.randn(count, generator=torch.Generator().manual_seed(1))
    data = encode_difference(padded, values, torch.zeros(count))
    assert len(data) == pytest.approx(6.3 * plain.size_bytes(count), rel=1e-3)
    assert torch.equal(padded.decode(data, count), plain.decode(plain.encode(values), count))
    assert len([EncodedValues(padded, data, count).part(at) for at in block_slices(count)]) == 2


def test_padded_merges_cross_the_simulated_network(monkeypatch):
    corpus = small_corpus()
    monkeypatch.setattr(workloads, "_standard_library", lambda: corpus)
    tiny = replace(miniature(SCRATCH), steps=8)
    row = Row(workload=tiny, variant="", title="", speeds=(1.0, 1.0))
    one_merge = workloads.sized(base_spec(steps=8, seed=1, changes=muon_recipe()), tiny, steps=8, seed=1)
    plain, padded = (swarms.train(replace(row, merged_values=values), one_merge) for values in (0, 10**7))
    assert padded.loss == plain.loss
    # Each of two members sends half of its pseudo-gradient and half of the update.
    size = UPDATE_CODECS["nf2"].size_bytes(10**7)
    assert padded.bytes_per_member == pytest.approx(size, rel=0.1)
    assert padded.time_s > plain.time_s + 0.9 * size / 2.5e6
    assert plain.time_s > 8 * row.step_s


@pytest.mark.parametrize("workload", [CODE_14M, FULL], ids=["adapters", "all weights"])
def test_reduced_model_has_the_logits_of_the_whole_one_for_its_tokens(workload):
    tiny = miniature(workload)
    spec = workloads.baseline_spec(tiny, steps=1, batch=BATCH, seed=1)
    whole = workloads._language_task(LanguageTask, tiny, spec, b"1")
    reduced, vocabulary = workloads.task_of(tiny, spec, seed=b"1"), workloads._frequent_tokens(tiny)
    (inputs, targets), (_, ranks) = whole.batch(0), reduced.batch(0)
    assert torch.allclose(reduced.model(inputs), whole.model(inputs)[..., vocabulary], atol=1e-5)
    assert torch.equal(vocabulary[ranks[ranks != IGNORE_INDEX]], targets[torch.isin(targets, vocabulary)])
