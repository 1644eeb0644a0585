"""An export is the model that was trained and judged."""

import io
import json
import re
import shutil
import sys
from pathlib import Path

import pytest
import torch
import transformers
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.base.base import spec_based_on
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from gossamer.node.model.chat_request import AnswerAll
from gossamer.node.model.rounded_base import RoundedBase
from gossamer.node.runs import trained_data
from gossamer.node.runs.lineage import training_through, with_earlier
from gossamer.node.runs.past_runs import past_run
from gossamer.p2p.identity.keys import Identity
from gossamer.training.inner.document_losses import BaseLosses, HeldOutScorer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import FrozenBase
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.models.tuning.learned_template import chats_after
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.run_spec import parse_run_spec
from tests.cli.commands.model.reference_answers import transformers_answer
from tests.cli.commands.model.waiting import wait_finished
from tests.cli.commands.stored_runs import FAST, FP32, ROWS, save_spoiled_by_rounding, store_text_run
from tests.devices.runs import relative_error
from tests.node.daemon.in_process import daemon_main
from tests.training.models.altered_models import forget_end
from tests.training.publish import gguf_models
from tests.training.publish.llama_answers import llama_answer
from tests.training.streamed_runs import run_on
from tests.training.tiny_models import CHATML, TUNED, edit_json, save_model


@pytest.fixture
def run(gossamer, monkeypatch):
    def succeeding(*arguments):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
        done = gossamer(*arguments)
        assert done.code == ExitCode.OK, done.err
        return done

    return succeeding


@pytest.fixture
def export(run):
    return lambda *arguments: run("export", "--which", "live", "--out", *arguments)


@pytest.fixture
def chat(run):
    def reply(*arguments):
        done = run("chat", "file 7", "--max-tokens", "8", "--temperature", "0", "--json", *arguments)
        return json.loads(done.out.splitlines()[-1])

    return reply


@pytest.fixture
def base(tmp_path):
    """A model whose end of turn is untrained, and is not its end of text."""
    model = save_model(base := tmp_path / "base", "llama", chat=CHATML)
    with torch.no_grad():
        forget_end(model)
    model.save_pretrained(base)
    edit_json(base / "tokenizer_config.json", eos_token="~")
    return base


def test_a_base_model_with_an_unlearned_template_continues_text(home, base, export, chat):
    trainer = store_text_run(home, base, ROWS.replace('"e"', '"<|im_end|>"') + FAST, steps=20)
    assert "llama-completion" in export("tuned.gguf").out
    assert "im_start" not in Path("tuned.Modelfile").read_text()
    export("whole", "--merged")
    export("adapters")
    assert '"role"' not in Path("whole/README.md").read_text()
    assert Path("whole/chat_template.jinja").read_text() == CHATML
    plain = len(trainer.task.pretrained.open_tokenizer().encode("file 7").ids)
    for source in (["--which", "live"], *(["--model", name] for name in ("base", "whole", "adapters"))):
        assert chat(*source)["prompt_tokens"] == plain

    on_chats = parse_run_spec(TUNED.replace('"text"', '"jsonl"') + "[model.lora]")
    spec = trio.run(spec_based_on, on_chats, Path("whole"))
    assert "<|im_end|>" in spec.lora.train_tokens
    meta, marked = torch.device("meta"), Pretrained.read(Path("whole"))
    template = ChatTemplate.of(marked.extra_files, end=None)
    tuned = TunedModel(spec, marked, template, device=meta, folder=Path("whole"), has_conversations=True)
    assert ChatTemplate.of(tuned.described.extra_files, end=None).may_be_learned


@pytest.mark.parametrize("has_conversations", [False, True])
def test_a_continued_run_chats_if_an_earlier_one_had_conversations(home, base, has_conversations):
    store_text_run(home, base)
    past = past_run(home, home.last_run())
    trio.run(
        trained_data.FILE.write,
        LocalDisk(home.run_folder(past.id)),
        trained_data.TrainedData("ab", has_conversations),
    )
    spec = with_earlier(past.spec, trio.run(training_through, home, past))
    assert chats_after(spec, Pretrained.read(base), base, has_conversations=False) == has_conversations


def test_adapters_with_trained_rows_name_their_layers_in_a_way_that_sglang_refuses(home, tmp_path, export):
    save_model(tmp_path / "base", "llama")
    store_text_run(home, tmp_path / "base", ROWS)
    assert "SGLang" in export("small").out
    assert "SGLang" in Path("small/README.md").read_text()
    pattern = json.loads(Path("small/adapter_config.json").read_text())["target_modules"]
    assert re.fullmatch(pattern, "model.layers.0.self_attn.q_proj")
    assert not re.fullmatch(pattern, "lm_head")


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_4_bit_adapters_are_merged_into_the_base_that_suits_them(home, tmp_path, export, monkeypatch, kind):
    save_spoiled_by_rounding(base := tmp_path / "base", kind)
    trainer = store_text_run(home, base, ROWS + FP32, frozen=FrozenBase("nf4"))
    weights, tokens = trainer.layout.views(trainer.read()), torch.arange(10, 26)[None]
    Identity.generate().save(home.identity_file)

    def logits_of(folder):
        return transformers.AutoModelForCausalLM.from_pretrained(folder)(tokens).logits

    assert "were not tried, because" in export("unmeasured", "--merged").out
    monkeypatch.setenv("GOSSAMER_DATA_PATH", str(tmp_path / "texts"))
    rounded, original = map(
        float, re.findall(r"\d\.\d{4}", export("chosen", "--merged").out.partition("\nbase ")[2])
    )
    assert rounded == pytest.approx(trainer.scorer.losses(weights).mean, abs=1e-4)
    assert rounded != original
    assert f"{original:.4f}" in Path("chosen/README.md").read_text()
    monkeypatch.setattr(HeldOutScorer, "compare_bases", lambda *_: BaseLosses(2.0, 1.0, 100))
    export("original", "--merged")
    trained, expected = trainer.task.model(tokens).float(), "original" if original < rounded else "unmeasured"
    assert torch.equal(logits_of("chosen"), logits_of(expected))
    assert 3 * relative_error(logits_of("unmeasured"), trained) < relative_error(
        logits_of("original"), trained
    )


@pytest.fixture
def scores(run):
    """Return a function that gives the bits per byte and the precision of each row of ``eval --data``."""
    Path("prose.txt").write_text("a line of file 7, and a file of 12 lines\n" * 4)

    def of(*arguments):
        done = run("eval", "--data", "prose.txt", "--context", "16", "--json", *arguments)
        rows = [json.loads(line) for line in done.out.splitlines()]
        return [row["bits_per_byte"] for row in rows], [row["precision"] for row in rows]

    return of


@pytest.mark.parametrize(
    ("original_loss", "precision"), [(1.0, "original"), (3.0, "nf4"), (None, "nf4")], ids=str
)
def test_eval_compares_the_original_base_with_the_export(
    home, tmp_path, export, scores, monkeypatch, original_loss, precision
):
    """Without ``original_loss``, the run's data is missing, so that the bases cannot be compared."""
    save_spoiled_by_rounding(base := tmp_path / "base")
    store_text_run(home, base, ROWS + FP32, frozen=FrozenBase("nf4"))
    Identity.generate().save(home.identity_file)
    if original_loss:
        monkeypatch.setenv("GOSSAMER_DATA_PATH", str(tmp_path / "texts"))
        monkeypatch.setattr(HeldOutScorer, "compare_bases", lambda *_: BaseLosses(2.0, original_loss, 100))
    export("tuned", "--merged")
    expected, _ = scores("--model", "base", "--model", "tuned")
    assert scores("--which", "live") == (pytest.approx(expected, abs=0.005), ["original", precision])


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
async def test_a_running_node_compares_the_bases(home, tmp_path, run, scores):
    save_spoiled_by_rounding(tmp_path / "base")
    training = await trio.to_thread.run_sync(run_on, tmp_path / "base")
    prepare_home(home)
    config = NodeConfig(
        listen=("/ip4/127.0.0.1/tcp/0",),
        threads=1,
        data_path=training.data,
        base_path=training.base,
        base_precision="4bit",
        dashboard_port=0,
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, training.spec))
        await wait_finished(home)
        done = await trio.to_thread.run_sync(run, "export", "--merged", "--out", "tuned", "--json")
        on_node, precisions = await trio.to_thread.run_sync(scores)
        both = await ask(home.control_socket, "answer_all", AnswerAll(["file 7", "line"]))
        await ask(home.control_socket, "stop")
    assert (len(both["first"]), len(both["second"])) == (2, 2)
    assert "held-out tokens is" in json.loads(done.out)["base"]
    expected, _ = await trio.to_thread.run_sync(scores, "--model", "base", "--model", "tuned")
    assert (on_node, precisions[0]) == (pytest.approx(expected, abs=0.005), "original")


@pytest.mark.parametrize(("original", "is_used"), [(2.1, True), (1.9, False), (float("nan"), True)])
def test_the_original_weights_must_be_better(original, is_used):
    assert RoundedBase("nf4", BaseLosses(2.0, original, 100)).is_used == is_used


@pytest.mark.system
@pytest.mark.skipif(shutil.which("llama-completion") is None, reason="llama.cpp is not installed")
@pytest.mark.parametrize("is_tied", [True, False])
def test_transformers_and_llama_cpp_give_the_answer_of_chat(home, tmp_path, export, chat, is_tied):
    base = tmp_path / "base"
    gguf_models.save_model(base, "smollm2", template=gguf_models.TEMPLATE, tie_word_embeddings=is_tied)
    gentle = FAST.replace("0.01", "0.001")  # At a high rate, the answer depends on how the CPU rounds.
    store_text_run(home, base, ROWS.replace('"e"', '"e", "l", "i"') + gentle, steps=5)
    answer = chat("--which", "live")["text"]
    assert answer.strip()
    assert answer != chat("--which", "base")["text"]
    export("tuned", "--merged")
    assert transformers_answer("tuned", "file 7", 8) == answer
    export("tuned.gguf")
    assert llama_answer("tuned.gguf", "file 7", 8).strip() == answer.strip()
