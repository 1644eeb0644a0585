"""The worth benchmark tunes its baselines, pads merges and reuses stored trials."""

import json
import math
from dataclasses import replace

import pytest
import torch
import transformers

from benchmarks.quality.untrained_model import TINY, model_folder
from benchmarks.quality.worth import __main__ as command
from benchmarks.quality.worth import baselines, gpu_spec, rows, swarms, workloads
from benchmarks.quality.worth.baselines import Rival
from benchmarks.quality.worth.fast_decoder import use_fast_decoder
from benchmarks.quality.worth.rows import ROWS, Row
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.quality.worth.workloads import CODE_14M, FULL, LONG, SCRATCH, miniature
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.models.adapters.lora import add_adapters
from gossamer.training.models.forward.packed_inputs import PackedInputs, take_packed_inputs
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from tests.netsim.plain_specs import plain_spec
from tests.netsim.world.text_runs import small_corpus

ROW = {row.name: row for row in ROWS}
MERGING_ONCE = """
name = "worth"
init = "shared"
merge.wait_s_max = 20
schedule.preset = "every"
exchange.every_steps = 15
outer = { kind = "nesterov", wire = "nf2" }
"""


@pytest.fixture
def trained(monkeypatch):
    """Replace the training of baselines with a formula, and return the specs that were trained."""
    specs = []

    def train(workload, spec):
        specs.append(spec)
        rate = spec.optimizer.learning_rate / rows.default_run("worth").optimizer.learning_rate
        batch = spec.train.batch / workload.batch
        mistuning = math.log(rate / 2) ** 2 + math.log(batch / 2) ** 2
        return Outcome(loss=10 + spec.seed - math.log(spec.train.steps * batch) + mistuning)

    monkeypatch.setattr(baselines, "_train", train)
    return specs


def test_the_rival_gets_its_best_rate_and_batch_at_equal_duration(trained, tmp_path):
    best = Rival(ROW["scratch/4"], Trials(tmp_path / "kept")).tuned()
    assert (best.rate_factor, best.batch_index) == (2, 1)
    assert {spec.train.steps * spec.train.batch for spec in trained} == {SCRATCH.steps * SCRATCH.batch}
    assert len(trained) == len(set(trained))


def test_gpu_row_has_the_smallest_steps(tmp_path, monkeypatch):
    base = model_folder(TINY._replace(context=1024), 1)
    records = ({"prompt": f"{number:03}" + "é" * 80, "completion": "é" * 35} for number in range(200))
    (tmp_path / "train.jsonl").write_text("\n".join(map(json.dumps, records)))
    (tmp_path / "valid.jsonl").write_text(json.dumps({"prompt": "a", "completion": "b"}))
    monkeypatch.setattr(gpu_spec, "base_folder", lambda _: base)
    monkeypatch.setattr(gpu_spec, "data_path", lambda _: tmp_path)
    spec = gpu_spec.gpu_spec(replace(LONG, name="test", model=HuggingFaceSpec(context=512)), seed=2)
    # Each byte of the accented letters is a token, so two records fill a sequence.
    assert (spec.seed, spec.train.steps, spec.train.batch, spec.model.context) == (2, 200 / 2, 1, 512)


def test_fast_decoder_has_the_logits_and_gradients_of_transformers():
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.GPTNeoXConfig(vocab_size=50, initializer_range=0.3, **sizes)
    model = transformers.GPTNeoXForCausalLM(config)
    add_adapters(model, LoraSpec(), seed=1)
    take_packed_inputs(model)
    adapters = [torch.nn.init.normal_(each, std=0.1) for each in model.parameters() if each.requires_grad]
    inputs = PackedInputs(torch.randint(50, (2, 6)), torch.tensor([[0, 1, 2, 3, 0, 1], [0, 1, 2, 3, 4, 5]]))

    def results():
        logits = model(inputs)
        return logits, *torch.autograd.grad(logits.logsumexp(-1).sum(), adapters)

    expected = results()
    use_fast_decoder(model)
    torch.testing.assert_close(results(), expected, rtol=1e-3, atol=1e-3)
    torch.testing.assert_close(model(inputs.tokens[1:]), expected[0][1:], rtol=1e-3, atol=1e-3)


def test_best_rate_at_the_edge_of_the_grid_is_an_error(trained, tmp_path, monkeypatch):
    monkeypatch.setattr(baselines, "RATE_GRID", range(-2, 3))
    with pytest.raises(RuntimeError, match="edge"):
        Rival(ROW["scratch/4"], Trials(tmp_path / "kept")).tuned()


def test_trial_that_another_process_stored_is_not_repeated(tmp_path):
    first, second = (Trials(tmp_path / "kept") for _ in range(2))
    diverged = first.outcome("test-key", "", lambda: Outcome(loss=math.nan))
    assert diverged.loss > 1e6
    assert second.outcome("test-key", "", pytest.fail) == diverged


def test_command_writes_the_page_and_reuses_its_trials(trained, tmp_path, monkeypatch):
    swarm_specs = []

    def train_swarm(row, spec):
        swarm_specs.append(spec)
        return Outcome(loss=10 + spec.seed - math.log(900), time_s=45.0, merges=10)

    monkeypatch.setattr(swarms, "train", train_swarm)
    monkeypatch.setattr(command, "ROWS", [ROW["scratch/4"]])
    monkeypatch.setattr(command, "PUBLISHED_ROWS", command.ROWS)
    monkeypatch.setattr(command, "set_up_trials", lambda: None)
    page, kept = tmp_path / "page.md", tmp_path / "kept"
    page.write_text(command.PAGE.read_text("utf-8"), "utf-8")
    arguments = ["--page", str(page), "--kept", str(kept)]
    command.main(arguments)
    assert "| 1, 1, 1, 1 | **2.00** | **2.00** | 4 |" in page.read_text("utf-8")

    trained.clear()
    command.main(arguments)
    command.main([*arguments, "--seeds", "1", "--set", "exchange.every_steps=7"])
    assert [spec.exchange.every_steps == 7 for spec in swarm_specs] == [False, False, True]
    assert trained == []


def test_scaled_merges_cross_the_simulated_network(monkeypatch):
    corpus = small_corpus()
    monkeypatch.setattr(workloads, "_standard_library", lambda: corpus)
    tiny = replace(miniature(SCRATCH), steps=8)
    row = Row(workload=tiny, variant="", title="", speeds=(1.0, 1.0))
    one_merge = workloads.sized(plain_spec(MERGING_ONCE), tiny, steps=8, seed=1)
    plain, scaled = (swarms.train(replace(row, merged_values=values), one_merge) for values in (0, 10**7))
    assert scaled.loss == pytest.approx(plain.loss, abs=1e-3)  # Only a small final merge is lossless.
    # Each of two members sends half of its pseudo-gradient and half of the update.
    size = UPDATE_CODECS["int8"].size_bytes(10**7)  # The precision of a final merge.
    assert scaled.bytes_per_member == pytest.approx(size, rel=0.1)
    assert scaled.time_s > plain.time_s + 0.9 * size / 2.5e6
    assert plain.time_s > 8 * row.step_s


@pytest.mark.parametrize("workload", [CODE_14M, FULL], ids=["adapters", "all weights"])
def test_reduced_model_has_the_logits_of_the_whole_one_for_its_tokens(workload):
    tiny = miniature(workload)
    spec = workloads.reading_spec(tiny, batch=tiny.batch)
    whole = workloads._language_task(LanguageTask, tiny, spec, b"1")
    reduced, vocabulary = workloads.task_of(tiny, spec, seed=b"1"), workloads._frequent_tokens(tiny)
    (inputs, targets), (_, ranks) = whole.batch(0), reduced.batch(0)
    assert torch.allclose(reduced.model(inputs), whole.model(inputs)[..., vocabulary], atol=1e-5)
    assert torch.equal(vocabulary[ranks[ranks != IGNORE_INDEX]], targets[torch.isin(targets, vocabulary)])
