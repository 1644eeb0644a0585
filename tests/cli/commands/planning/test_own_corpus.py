"""Pretraining with one's own files: the plan's warnings, what the export declares, and more training."""

import io
import json
from functools import partial
from pathlib import Path

import gguf
import pytest
import tokenizers
import transformers
import trio
from safetensors.torch import load_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.base.base import pack_model
from gossamer.node.downloads.files import ModelFolder
from gossamer.node.home.disk import LocalDisk
from gossamer.node.runs import trained_data
from gossamer.node.runs.unfinished import continue_reading
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.rate_rules import tuning_rate
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.recommended import FULL_TUNING_RATE
from gossamer.training.spec.run_spec import RECIPE, load_run_spec, run_id
from gossamer.training.tokens.run_rules import with_run_rules
from tests.cli.commands.planning.new_models import CONFIG, INPUTS, planned
from tests.cli.commands.planning.new_models import starts as starts
from tests.training.tiny_models import CHATML, POSITIONS, edit_json, save_model

NEW = (*INPUTS, "--from-scratch", "--steps", "4", "--context", "16")


@pytest.fixture
def ok(gossamer, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))

    def run(*arguments):
        done = gossamer(*arguments)
        assert done.code == ExitCode.OK, done.err
        return done.out

    return run


@pytest.fixture
def train(ok, home, starts):
    """Return a function that starts a run, takes its steps in this process, and stores what a node would."""

    def run(*options, base=None):
        ok("run", *options)
        spec = starts[-1].spec
        folder = home.run_folder(run_id(spec))
        base = base or folder / "base"
        packed = trio.run(pack_model, base, Pretrained.read(base))
        disk = LocalDisk(folder)
        store = BlobStore(disk, quota_bytes=1 << 30)
        trio.run(partial(ModelFolder(folder, store).fill_from_local, packed, own=base, elsewhere=[]))
        trio.run(partial(store.put, packed.to_bytes(), owner="base", sync=True))
        data = with_run_rules(DataLocation(starts[-1].config.data_path), spec)
        trainer = Trainer.build(spec, data, device="cpu", run=run_id(spec), pretrained=packed, folder=base)
        continue_reading(trainer.reader, spec, home)
        trainer.run_slice(spec.train.steps)
        trio.run(Checkpoints(disk).save, trainer.step, trainer.save())
        trio.run(
            trained_data.FILE.write, disk, trained_data.TrainedData("ab", trainer.task.trains_conversations)
        )
        return trainer

    return run


def warnings_of(gossamer):
    return " ".join(each["what"] for each in planned(gossamer, "--from-scratch")[1].get("warnings", ()))


def write_records(texts):
    Path("notes.txt").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def test_the_plan_warns_only_of_real_mismatches(gossamer):
    assert "no end token" in warnings_of(gossamer)
    save_model(Path("model"), "llama", chat=CHATML)
    assert warnings_of(gossamer) == ""
    edit_json(CONFIG, vocab_size=49_152)
    write_records(f"{number}</s>" for number in range(200))
    warnings = warnings_of(gossamer)
    for fact in ("99% of the embeddings", "single lines", "</s> is not a token"):
        assert fact in warnings


def test_a_tokenizer_that_loses_text_is_reported_or_refused(gossamer, ok):
    bpe = tokenizers.Tokenizer.from_file("model/tokenizer.json")
    bpe.train(["notes.txt"], tokenizers.trainers.BpeTrainer(vocab_size=50, show_progress=False))
    bpe.save("model/tokenizer.json")
    Path("notes.txt").write_text("".join(f"กขคง{number}\n" for number in range(100, 900)), encoding="utf-8")
    refused = gossamer("train", "new", "run.toml", *NEW)
    assert (refused.code, "the tokenizer loses 50.0%" in refused.err) == (3, True)
    Path("notes.txt").write_text(
        "".join(f"ก{number}0\n" * 2 + "1" * 7 + "\n" for number in range(100, 900)), "utf-8"
    )
    assert "the tokenizer loses 10.0%" in ok("train", "new", "run.toml", *NEW)


@pytest.mark.parametrize(("key", "value"), [("vocab_size", 100), ("num_key_value_heads", 3)])
def test_a_faulty_config_is_refused_by_the_plan(gossamer, key, value):
    edit_json(CONFIG, **{key: value})
    refusal = gossamer("train", "new", "run.toml", *NEW).err
    assert key in refusal
    assert "config.json" in refusal


def test_every_export_and_the_chat_describe_the_trained_model(ok, gossamer, train):
    save_model(Path("model"), "llama", chat=CHATML)
    edit_json(CONFIG, pad_token_id=32_000)
    train(*NEW)
    Path("single").mkdir()
    for out in ("folder", "single/model.safetensors", "new.gguf"):
        ok("export", "--which", "live", "--out", out)
    for folder in ("folder", "single"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        config = transformers.AutoConfig.from_pretrained(folder)
        generation = transformers.GenerationConfig.from_pretrained(folder)
        assert config.eos_token_id == generation.eos_token_id == tokenizer.eos_token_id
        assert config.bos_token_id == tokenizer.bos_token_id
        assert config.max_position_embeddings == tokenizer.model_max_length == 16
        assert tokenizer.chat_template is None
    fields = gguf.GGUFReader("new.gguf").fields
    assert fields["llama.context_length"].contents() == 16
    assert fields["tokenizer.ggml.eos_token_ids"].contents() == [tokenizer.eos_token_id]
    assert "tokenizer.chat_template" not in fields
    for source in ((), ("--model", "folder")):
        assert json.loads(ok("chat", "file", "--json", *source))["context"] == 16

    pairs = (json.dumps({"prompt": f"file {number}", "completion": "line"}) for number in range(99))
    Path("pairs.jsonl").write_text("\n".join(pairs))
    later = ("--model", "folder", "--data", "pairs.jsonl", *INPUTS[4:], "--full", "--steps", "1", "--context")
    assert f"at most {POSITIONS}" in gossamer("run", *later, str(2 * POSITIONS)).err
    tuned = train(*later, "32", base=Path("folder"))
    assert tuned.spec.optimizer.learning_rate == tuning_rate(config.hidden_size) > FULL_TUNING_RATE
    ok("export", "--which", "live", "--out", "longer")
    assert transformers.AutoConfig.from_pretrained("longer").max_position_embeddings == 32

    # Single files of runs with one shape may share a folder, which describes its model.safetensors.
    ok("export", "--which", "live", "--out", "single/other.safetensors")
    assert "another run" in gossamer("export", "--which", "live", "--out", "single/model.safetensors").err
    assert transformers.AutoConfig.from_pretrained("single").max_position_embeddings == 16


def test_a_table_of_positions_keeps_its_size(ok, train):
    save_model(Path("model"), "gpt2")
    train(*NEW)
    ok("export", "--which", "live", "--out", "folder")
    assert transformers.AutoModelForCausalLM.from_pretrained("folder").config.n_positions == POSITIONS
    assert json.loads(ok("chat", "file", "--json", "--model", "folder"))["context"] == 16


def test_records_of_text_make_no_chat_model(ok, train):
    write_records(f"file {number}" for number in range(200))
    trainer = train(*INPUTS, "--full", "--steps", "1", base=Path("model"))
    ok("export", "--which", "live", "--out", "folder")
    assert json.loads(ok("chat", "f", "--json", "--max-tokens", "1"))["prompt_tokens"] == 1
    assert not trainer.task.chats
    assert transformers.AutoTokenizer.from_pretrained("folder").chat_template is None


def write_spec():
    Path("run.toml").write_text(f"""
        name = "notes"
        recipe = {RECIPE}
        model = {{ kind = "huggingface", from_scratch = true, context = 16 }}
        data.source = "text"
        optimizer = {{ learning_rate = 0.02, warmup_steps = 1 }}
        train = {{ steps = 9, batch = 1 }}
    """)
    return "--run", "run.toml", "--base", "model", *INPUTS[2:]


def test_the_padding_row_is_drawn_like_the_others(ok, home):
    edit_json(CONFIG, pad_token_id=0)
    ok("run", *write_spec())
    (file,) = home.runs_folder.rglob("model.safetensors")
    assert load_file(file)["model.embed_tokens.weight"].any(1).all()


def test_more_training_reads_on_at_a_rate_for_its_length(ok, train):
    Path("notes.txt").write_text("".join(f"file {number}\n<|endoftext|>\n" for number in range(500)))
    first = train(*write_spec())
    assert "a peak of 0.002;" in ok("train", "continue", "short.toml", "--steps", "1")
    second = train("--run", "short.toml", *INPUTS[2:], base=first.task.folder)
    assert second.reader.digest == first.reader.digest
    assert second.reader.positions.sum() == 10
    ok("train", "continue", "long.toml", "--steps", "10")
    assert load_run_spec(Path("long.toml")).optimizer.learning_rate == 0.01
    Path("other.txt").write_bytes(Path("notes.txt").read_bytes()[::-1])
    shown = ok("train", "continue", "other.toml", "--data", "other.txt", "--learning-rate", "0.03")
    assert "a peak of 0.03;" in shown
    assert "unread data first" in shown


@pytest.mark.parametrize(("end", "is_escaped"), [("", True), ("\nline", False)])
def test_the_plan_warns_of_line_breaks_that_are_escaped_twice(gossamer, end, is_escaped):
    write_records(f"file {number}\\nline {number}{end}" for number in range(200))
    assert ("instead of line breaks" in warnings_of(gossamer)) == is_escaped
