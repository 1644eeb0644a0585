"""Exported directories load in transformers and peft and behave like the trained model."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
import yaml
from msgspec.structs import replace
from safetensors.torch import load_file

from gossamer.common.errors import GossamerError
from gossamer.training.publish.companion_files import companion_files, write_companions
from gossamer.training.publish.model_folder import (
    ModelFolderError,
    check_base_not_overwritten,
    check_not_overwritten,
    write_model,
)
from gossamer.training.publish.receipt import Receipt
from tests.training.inner.language_tasks import chats as chats
from tests.training.publish.cards import CARD
from tests.training.publish.trained_tasks import LORA, trained_task
from tests.training.tiny_models import CHATML, CONTEXT, edit_json, save_model

TOKENS = torch.arange(2 * CONTEXT).view(2, CONTEXT)


def logits_of(model: Any) -> torch.Tensor:
    with torch.no_grad():
        logits: torch.Tensor = model(TOKENS).logits.float()
    return logits


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
@pytest.mark.parametrize("freeze_a", [False, True])
def test_peft_and_transformers_load_adapters(tmp_path: Path, chats: Path, kind: str, freeze_a: bool) -> None:
    base = tmp_path / "model"
    save_model(base, kind, chat=CHATML)
    task, weights = trained_task(base, chats, LORA + ("freeze_a = true" if freeze_a else ""))
    with torch.no_grad():
        expected = task.model(TOKENS)

    written = write_model(tmp_path / "adapter", task, weights, merged=False, card=CARD)
    assert written.kind == "adapter"
    assert written.bytes == sum(file.stat().st_size for file in written.folder.iterdir())
    assert len({file.stat().st_mode for file in written.folder.iterdir()}) == 1
    plain = transformers.AutoModelForCausalLM.from_pretrained(base, local_files_only=True)
    import peft  # Imported here because it takes seconds, which test collection should not pay.

    assert torch.equal(logits_of(peft.PeftModel.from_pretrained(plain, written.folder)), expected)

    whole = write_model(tmp_path / "whole", task, weights, merged=True, card=CARD)
    assert whole.kind == "model"
    merged = transformers.AutoModelForCausalLM.from_pretrained(whole.folder, local_files_only=True)
    torch.testing.assert_close(logits_of(merged), expected, atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("lora", ["", LORA])
def test_the_directory_chats_like_the_base(tmp_path: Path, chats: Path, lora: str) -> None:
    base = tmp_path / "model"
    save_model(base, "llama", chat=CHATML, dtype=torch.bfloat16)
    task, weights = trained_task(base, chats, lora)
    folder = write_model(tmp_path / "tuned", task, weights, merged=True, card=CARD).folder
    assert {tensor.dtype for tensor in load_file(folder / "model.safetensors").values()} == {torch.bfloat16}
    for name in ("tokenizer.json", "chat_template.jinja"):
        assert (folder / name).read_text() == (base / name).read_text()
    ours, theirs = (
        transformers.AutoTokenizer.from_pretrained(each, local_files_only=True) for each in (folder, base)
    )
    assert ours.special_tokens_map == theirs.special_tokens_map
    answer = transformers.pipeline("text-generation", str(folder))
    assert answer.model.generation_config.eos_token_id == [theirs.eos_token_id, 5]
    messages = answer([{"role": "user", "content": "file 3?"}], max_new_tokens=4)[0]["generated_text"]
    assert messages[-1]["role"] == "assistant"


def test_export_includes_the_fallback_chat_template(tmp_path: Path, chats: Path) -> None:
    save_model(tmp_path / "model")
    task, weights = trained_task(tmp_path / "model", chats, "")
    folder = write_model(tmp_path / "tuned", task, weights, merged=False, card=CARD).folder
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True)
    prompt = tokenizer.apply_chat_template(
        [{"role": "user", "content": " Hi! "}], tokenize=False, add_generation_prompt=True
    )
    assert prompt == "User: Hi!\nAssistant:"
    assert "chat_template.jinja" in companion_files(task)


def test_model_card_escapes_user_text(tmp_path: Path, chats: Path) -> None:
    save_model(tmp_path / "model")
    task, weights = trained_task(tmp_path / "model", chats, LORA)
    folder = write_model(tmp_path / "adapter", task, weights, merged=False, card=CARD).folder
    _, front, text = (folder / "README.md").read_text().split("---\n", 2)
    assert yaml.safe_load(front)["library_name"] == "peft"
    assert r"3 files (\<b\>\*mine\*\</b\> --- \# x.txt)" in text
    assert "12,345" in text
    assert "3.2500" in text


def test_unrelated_files_are_not_overwritten(tmp_path: Path, chats: Path) -> None:
    base = tmp_path / "model"
    save_model(base)
    task, weights = trained_task(base, chats, LORA)
    with pytest.raises(ModelFolderError, match="started from"):
        write_model(base, task, weights, merged=True, card=CARD)
    (tmp_path / "file").touch()
    with pytest.raises(ModelFolderError, match="is a file"):
        write_model(tmp_path / "file", task, weights, merged=True, card=CARD)
    adapter = write_model(tmp_path / "out", task, weights, merged=False, card=CARD)
    (adapter.folder / "notes.txt").write_text("mine")
    write_model(tmp_path / "out", task, weights, merged=True, card=CARD)
    names = {file.name for file in (tmp_path / "out").iterdir()}
    assert "notes.txt" in names
    assert "model.safetensors" in names
    assert not {name for name in names if name.startswith("adapter")}, "transformers would put them on top"


def test_base_model_is_not_overwritten(tmp_path: Path, chats: Path) -> None:
    """Otherwise the next export would contain the adapters twice."""
    save_model(tmp_path / "model")
    first, weights = trained_task(tmp_path / "model", chats, LORA)
    tuned = write_model(tmp_path / "tuned", first, weights, merged=True, card=CARD).folder
    task, weights = trained_task(tuned, chats, LORA)
    link = tmp_path / "base"
    link.mkdir()
    for file in tuned.iterdir():  # A node's home links to the files this way.
        (link / file.name).symlink_to(file)
    task.folder = link
    before = (tuned / "model.safetensors").read_bytes()
    for merged in (True, False):
        with pytest.raises(ModelFolderError, match="model that this run started from"):
            write_model(tuned, task, weights, merged=merged, card=CARD)
    with pytest.raises(ModelFolderError, match="model that this run started from"):
        check_base_not_overwritten(tuned / "model.safetensors", task)
    assert (tuned / "model.safetensors").read_bytes() == before


def test_export_is_self_contained(tmp_path: Path, chats: Path) -> None:
    save_model(tmp_path / "model")
    task, weights = trained_task(tmp_path / "model", chats, "")
    folder = write_model(tmp_path / "tuned", task, weights, merged=False, card=CARD).folder
    shutil.rmtree(tmp_path / "model")
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder, local_files_only=True)
    with torch.no_grad():
        assert torch.equal(loaded(TOKENS).logits, task.model(TOKENS))
    assert json.loads((folder / "config.json").read_text())["architectures"] == ["GPT2LMHeadModel"]


def base_that_never_stops(base: Path) -> int:
    """Save a base model whose end of text is not the end of a turn, and return the latter's id."""
    save_model(base, "llama", chat=CHATML)
    tokenizer = transformers.AutoTokenizer.from_pretrained(base, local_files_only=True)
    end_of_turn: int = tokenizer.eos_token_id
    edit_json(base / "tokenizer_config.json", eos_token="<|im_start|>")
    edit_json(base / "generation_config.json", eos_token_id=tokenizer.bos_token_id)
    return end_of_turn


@pytest.mark.parametrize("has_generation_config", [True, False])
def test_export_stops_at_the_taught_end_of_turn(
    tmp_path: Path, chats: Path, has_generation_config: bool
) -> None:
    end_of_turn = base_that_never_stops(tmp_path / "model")
    if not has_generation_config:
        (tmp_path / "model" / "generation_config.json").unlink()
    task, weights = trained_task(tmp_path / "model", chats, "")
    folder = write_model(tmp_path / "tuned", task, weights, merged=False, card=CARD).folder
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, local_files_only=True)
    tokens = model.generate(TOKENS[:1], max_new_tokens=5, sequence_bias=[[[end_of_turn], 100.0]])
    assert tokens[0, CONTEXT:].tolist() == [end_of_turn]
    assert (2 in model.generation_config.eos_token_id) != has_generation_config, "the config's own end token"


def test_adapter_names_its_base_folder_and_license(tmp_path: Path, chats: Path) -> None:
    base = tmp_path / "my model"
    end_of_turn = base_that_never_stops(base)
    (base / "README.md").write_text("---\nlicense:\n- apache-2.0\ntags: [a]\n---\n# Theirs\n")
    kept = {"LICENSE.txt": b"Terms", "tokenizer.model": b"\xff\x00"}
    for name, data in kept.items():
        (base / name).write_bytes(data)
    task, weights = trained_task(base, chats, LORA)
    folder = write_model(tmp_path / "adapter", task, weights, merged=False, card=CARD).folder
    assert {name: (folder / name).read_bytes() for name in kept} == kept
    _, front, text = (folder / "README.md").read_text().split("---\n", 2)
    assert yaml.safe_load(front)["license"] == "apache-2.0"
    assert "| Base model | the folder my model |" in text
    with torch.no_grad():
        expected = task.model(TOKENS)
    assert torch.equal(logits_of(transformers.AutoModelForCausalLM.from_pretrained(folder)), expected)
    example: dict[str, Any] = {}
    exec(text.split("```python")[1].split("```")[0].replace("PATH/OF/THIS/FOLDER", str(folder)), example)
    assert end_of_turn in example["model"].generation_config.eos_token_id


def test_single_file_may_go_into_a_copy_of_the_base(tmp_path: Path, chats: Path) -> None:
    base, copy = tmp_path / "model", tmp_path / "copy"
    end_of_turn = base_that_never_stops(base)
    shutil.copytree(base, copy)
    task, _ = trained_task(base, chats, "")

    def changed() -> set[str]:
        return {file.name for file in base.iterdir() if file.read_bytes() != (copy / file.name).read_bytes()}

    def companions(name: str) -> None:
        write_companions(copy / name, task, Receipt.of_file(copy / name, CARD.run_id))

    companions("other.safetensors")
    assert changed() == set()
    companions("model.safetensors")
    assert changed() == {"generation_config.json", "tokenizer_config.json"}
    assert json.loads((copy / "generation_config.json").read_text())["eos_token_id"][0] == end_of_turn
    edit_json(copy / "config.json", rms_norm_eps=0.1)
    with pytest.raises(GossamerError, match=r"config\.json belongs to another model"):
        companions("model.safetensors")


def test_single_file_does_not_hide_the_shards_of_the_base(tmp_path: Path, chats: Path) -> None:
    save_model(tmp_path / "model", "llama", max_shard_size="40KB")
    task, _ = trained_task(tmp_path / "model", chats, "")
    with pytest.raises(ModelFolderError, match="model that this run started from"):
        check_base_not_overwritten(tmp_path / "model" / "model.safetensors", task)


def test_an_export_does_not_replace_a_base_model_that_is_hard_linked(tmp_path: Path) -> None:
    (original := tmp_path / "model" / "model.safetensors").parent.mkdir()
    original.write_bytes(b"weights")
    (linked := tmp_path / original.name).hardlink_to(original)
    for out in (original, original.parent):
        with pytest.raises(ModelFolderError, match="started from"):
            check_not_overwritten(out, [linked])
    check_not_overwritten(tmp_path / "other", [linked])


@pytest.mark.parametrize("chat", ["", CHATML], ids=["new template", "unchanged"])
def test_adapters_of_a_hub_model_load_with_their_own_files(tmp_path: Path, chats: Path, chat: str) -> None:
    save_model(tmp_path / "model", "llama", chat=chat)
    task, weights = trained_task(tmp_path / "model", chats, LORA)
    task.spec = replace(task.spec, name="maker/model")
    folder = write_model(tmp_path / "tuned", task, weights, merged=False, card=CARD).folder
    named = json.loads((folder / "adapter_config.json").read_text())["base_model_name_or_path"]
    assert (named == "maker/model", (folder / "config.json").exists()) == (bool(chat), not chat)
    if not chat:
        answer = transformers.pipeline("text-generation", str(folder))
        assert "Assistant:" in answer.tokenizer.chat_template
        assert answer.model.peft_config
