"""``train new`` fits the context to the records, and holds out what the user asks for."""

import json
import random
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import transformers
from msgspec.structs import replace

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.data_options import DataOptions
from gossamer.cli.main import main
from gossamer.node.base import execution_plan
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning import continued_run, length, step_time
from gossamer.node.planning.length_sample import DOCUMENTS_MAX, LengthSample
from gossamer.node.planning.request import RunRequest
from gossamer.node.runs.lineage import NO_TRAINING
from gossamer.training.data.documents import DataError, Text
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.tasks import build_task, load_data
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import load_run_spec
from gossamer.training.tokens.context_choice import needed_context, packed_context
from tests.training.tiny_models import CHATML, save_model

NEW = "train new run.toml --model base --data data"
SHOW = "data show --run run.toml --base base --data data --examples 100"


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(length, "step_time", lambda *_: step_time.StepTime(2.0, "cpu", is_timed=True))
    save_model(tmp_path / "base", "llama", chat=CHATML)
    config = Path("base/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 8192}))
    Path("data").mkdir()

    def command(line, *, fails=False):
        code = main(line.split() + ["--json"] * (not fails))
        printed = capsys.readouterr()
        assert bool(code) == fails, printed
        return printed.err if fails else json.loads(printed.out)

    return command


def write(lengths, name="train.jsonl"):
    records = [
        {"instruction": f"Summarize {n}." + "x" * size, "output": f"line {n}"}
        for n, size in enumerate(lengths)
    ]
    Path("data", name).write_text("".join(json.dumps(record) + "\n" for record in records))
    return records


def reported_loss(parameters):
    spec = load_run_spec(Path("run.toml"))
    spec = replace(spec, model=replace(spec.model, files="0" * 64, files_bytes=1, parameters=parameters))
    task = build_task(
        spec,
        load_data(spec, Path("data")),
        part=None,
        seed=b"",
        generator=torch.Generator(),
        device=torch.device("cpu"),
        pretrained=Pretrained.read(Path("base")),
        folder=Path("base"),
    )
    return held_out_loss(task, {}, None)


def test_long_instructions_are_trained_whole(run):
    write([1300] * 60)
    result = run(NEW)
    assert 0 <= result["context"] - result["long_records"]["longest"] < 128
    shown = run(SHOW)
    assert all("Summarize" in example["sequences"][-1]["pieces"][0]["text"] for example in shown["examples"])
    assert result["steps"] == pytest.approx(60 - len(shown["counts"]["held_out_records"]), abs=1)


def test_outlier_is_reported_with_a_remedy_that_works(run):
    write([10] * 60 + [3000])
    result = run(NEW)
    records = result["long_records"]
    assert (result["context"], records["left_out"], records["is_exact"]) == (512, 1, True)
    assert f"--context {records['longest']}" in records["remedy"]
    assert run(SHOW)["counts"]["left_out"] == 1
    Path("run.toml").unlink()
    assert run(f"{NEW} --context {records['longest']}")["long_records"]["left_out"] == 0


def test_long_plain_texts_are_cut_and_counted(run):
    Path("data/a.csv").write_text("text\n" + "".join(f"{n}{'x' * 600}\n" for n in range(50)))
    result = run(NEW)
    assert (result["context"], result["long_records"]["cut_texts"]) == (512, 50)
    assert any(note.startswith("50 plain texts") for note in run(SHOW)["counts"]["notes"])


def test_conversations_that_the_template_refuses_are_counted(run):
    write([10] * 20)
    messages = [
        {"role": "user", "content": "Time?"},
        {"role": "assistant", "tool_calls": [{"name": "clock"}]},
    ]
    Path("data/tools.jsonl").write_text(json.dumps({"messages": messages}))
    assert run(NEW)["refused_by_template"] == 1


def test_continued_run_gets_a_context_for_its_new_data(run, monkeypatch):
    run("train new run.toml --model base --context 128")
    write([900] * 20)
    model = step_time.LocalModel(Pretrained.read(Path("base")), Path("base"))
    monkeypatch.setattr(continued_run, "find_local_model", lambda *_: model)
    past = SimpleNamespace(spec=load_run_spec(Path("run.toml")), id=bytes(32), rate_factor=1.0)
    request = RunRequest(data=Path("data"), usage=DataOptions(held_out=0.0))
    plan = continued_run.plan_continued_run(
        CommandContext().home, past, NO_TRAINING, request, NodeConfig(), print
    )
    assert (plan.spec.model.context, plan.spec.train.batch, plan.length.held_out_bytes) == (1024, 1, 0)


def test_memory_limits_the_context(run, monkeypatch):
    write([10, 3000] * 10)
    monkeypatch.setattr(
        execution_plan, "detect_capabilities", lambda _: DeviceCapabilities("cpu", 32 << 20, False)
    )
    result = run(NEW)
    assert result["context"] == 512
    assert "memory" in result["long_records"]["remedy"]


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("--context 9000", "8,192"),
        ("--context 64", "longer than"),
        ("--held-out 10", "5%"),
        ("--held-out none --patience 5", "held out"),
    ],
)
def test_impossible_options_are_refused(run, options, told):
    write([100] * 20)
    assert told in run(f"{NEW} {options}", fails=True)
    assert not Path("run.toml").exists()


@pytest.mark.parametrize("is_copied", [False, True])
def test_every_record_can_be_learned(run, is_copied):
    for name in ["train.jsonl"] + ["valid.jsonl"] * is_copied:
        write([0] * 40, name)
    result = run(NEW if is_copied else f"{NEW} --held-out none")
    shown = run(SHOW)
    tokens = sum(
        len(piece["ids"]) for each in shown["examples"][:40] for piece in each["sequences"][0]["pieces"]
    )
    assert (shown["counts"]["tokens"], shown["counts"]["held_out_tokens"]) == (tokens, 0)
    with pytest.raises(DataError, match="no held-out loss"):
        reported_loss(result["parameters"])


@pytest.mark.sweep
@pytest.mark.parametrize(("options", "records"), [("", 32), ("--held-out 20%", 100)])
def test_no_more_is_held_out_than_is_evaluated(run, options, records):
    write([1000] * 500)
    run(f"{NEW} {options}")
    counts = run(SHOW)["counts"]
    assert len(counts["held_out_records"]) == pytest.approx(records, abs=1)
    assert counts["held_out_tokens"] / counts["tokens"] == pytest.approx(records / (500 - records), rel=0.03)


def test_transformers_reproduces_the_held_out_loss(run):
    records = write(range(0, 1200, 40))
    parameters = run(f"{NEW} --held-out 30%")["parameters"]
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    model, losses = transformers.AutoModelForCausalLM.from_pretrained("base"), []
    for number in run(SHOW)["counts"]["held_out_records"]:
        question, answer = records[number - 1].values()
        prompt = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}], add_generation_prompt=True
        )["input_ids"]
        ids = torch.tensor(prompt + tokenizer.encode(answer + "<|im_end|>"))
        logits = model(ids[None]).logits[0, len(prompt) - 1 : -1]
        losses += torch.nn.functional.cross_entropy(logits, ids[len(prompt) :], reduction="none").tolist()
    assert reported_loss(parameters) == pytest.approx(np.mean(losses), rel=1e-5)


def test_choice_covers_a_tail_and_avoids_padding():
    assert needed_context(np.array([100] * 200 + [1100, 1200, 1900, 7000]), free=512) == 1900
    assert packed_context(np.full(100, 300), least=512, most=4096) == 640
    assert packed_context(np.full(100, 300), least=512, most=500) == 500


def test_sample_is_bounded_and_has_the_longest_documents():
    sample = LengthSample()
    for size in [*random.Random(0).choices(range(100), k=9999), 5000]:
        sample.add(Text("x" * size))
    weighted = sample.weighted()
    assert len(weighted) == 2 * DOCUMENTS_MAX
    assert (Text("x" * 5000), 1) in weighted
    assert sum(weight for _, weight in weighted) == 10_000
    assert sum(weight for text, weight in weighted if len(text.text) >= 50) == pytest.approx(5000, rel=0.1)
