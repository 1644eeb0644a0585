"""An export destroys nothing, names no path of this machine, and outlasts its run."""

import json
import shutil

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.training.models.loading.adapter_folder import is_adapter, model_folder
from gossamer.training.publish.receipt import RECEIPT
from tests.cli.commands.stored_runs import store_text_run
from tests.cli.commands.stored_runs import stored_weights as stored_weights
from tests.cli.commands.stored_runs import trainer as trainer
from tests.training.tiny_models import CHATML, edit_json, save_model

KINDS = {"adapters": ("tuned",), "merged": ("tuned", "--merged"), "gguf": ("tuned.gguf",)}


@pytest.fixture
def export(gossamer, home, tmp_path):
    """Export a LoRA run whose base model's files mention their folder, into ``out``."""
    base = tmp_path / "base"
    save_model(base, "llama", chat=CHATML)
    edit_json(base / "tokenizer_config.json", vocab_file=str(base / "vocab.json"))
    edit_json(base / "config.json", trained_with={"output_dir": str(base)})
    weights = base / "model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(weights).items()}
    save_file(tensors, weights, {"format": "pt", "source": str(base)})
    store_text_run(home, base)
    (tmp_path / "out").mkdir()
    return lambda name, *flags: gossamer("export", "--which", "live", "--out", f"out/{name}", *flags)


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def assert_refused(attempt, folder, reason):
    before = contents(folder)
    refused = attempt()
    assert (refused.code, reason in " ".join(refused.err.split())) == (ExitCode.FAILED, True), refused.err
    assert contents(folder) == before


@pytest.mark.parametrize("kind", KINDS)
def test_only_an_unchanged_export_of_the_same_run_is_replaced(export, home, tmp_path, kind):
    def again():
        return export(*KINDS[kind], "--dtype", "bf16")

    out = tmp_path / "out"
    assert export(*KINDS[kind]).code == again().code == ExitCode.OK
    file = out / ("tuned.gguf" if kind == "gguf" else "tuned/README.md")
    exported = file.read_bytes()
    file.write_bytes(exported + b"My license")
    assert_refused(again, out, "has been changed")
    file.write_bytes(exported)

    (tmp_path / "other").mkdir()
    save_model(tmp_path / "other/base", "llama", chat=CHATML)
    first = home.last_run()
    store_text_run(home, tmp_path / "other/base")
    assert_refused(again, out, "another run")

    home.remember_run(first)
    (receipt,) = out.rglob(f"*{RECEIPT}")
    receipt.write_bytes(receipt.read_bytes()[:-9])
    assert_refused(again, out, "no record")
    receipt.unlink()  # Version 0.6.0 wrote none.
    assert_refused(again, out, "no record")


def test_added_files_stay(export, tmp_path):
    folder = tmp_path / "out/tuned"
    export("tuned")
    shutil.copy(folder / "adapter_model.safetensors", folder / "my-backup.safetensors")
    (folder / "tokenizer.model").write_text("mine")
    assert export("tuned", "--merged").code == ExitCode.OK
    assert {file.name for file in folder.glob("*.safetensors")} == {
        "model.safetensors",
        "my-backup.safetensors",
    }
    assert (folder / "tokenizer.model").read_text() == "mine"

    export("whole", "--merged")
    (tmp_path / "out/whole/adapter_config.json").write_text("{}")
    assert_refused(lambda: export("whole"), tmp_path / "out", "adapter_config.json")


def test_a_file_of_weights_replaces_only_itself(gossamer, stored_weights, tmp_path):
    def export(*flags):
        return gossamer("export", "--out", "out/m.safetensors", *flags)

    (out := tmp_path / "out").mkdir()
    (out / "m.safetensors").write_bytes(b"mine")
    assert_refused(export, out, "no record")
    (out / "m.safetensors").unlink()
    assert export().code == export("--dtype", "bf16").code == ExitCode.OK
    save_file({"edited": torch.zeros(1)}, out / "m.safetensors")
    assert_refused(export, out, "has been changed")


@pytest.mark.parametrize("kind", KINDS)
def test_no_file_holds_an_absolute_path(export, tmp_path, kind):
    assert export(*KINDS[kind]).code == ExitCode.OK
    files = contents(tmp_path / "out")
    marker = json.dumps(tmp_path.name)[1:-1].encode()
    assert (len(files) > 2, [file.name for file, data in files.items() if marker in data]) == (True, [])


def test_adapters_load_anywhere_after_the_run_and_its_base_are_gone(
    export, gossamer, home, tmp_path, monkeypatch
):
    def logits(folder):
        with torch.no_grad():
            return transformers.AutoModelForCausalLM.from_pretrained(folder)(torch.arange(8)[None]).logits

    export("tuned")
    export("whole", "--merged")
    untuned, expected = logits(tmp_path / "base"), logits(tmp_path / "out/whole")
    assert gossamer("runs", "remove", home.last_run().hex(), "--yes").code == ExitCode.OK
    shutil.rmtree(tmp_path / "base")
    moved = (tmp_path / "out/tuned").rename(tmp_path / "moved")
    monkeypatch.chdir(tmp_path / "out/whole")  # Another model, which "." must not mean.

    assert (logits(moved) - expected).abs().max() < (untuned - expected).abs().max() / 10
    assert (is_adapter(moved), model_folder(moved)) == (True, moved)
