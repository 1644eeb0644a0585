"""Error messages for uncommon kinds of damage to models and data."""

import gzip
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from gossamer.common.errors import GossamerError
from gossamer.training.data.batches.corpus import Corpus, DataError
from gossamer.training.data.documents import ChatMessage, Conversation
from gossamer.training.data.files.text_files import TextFiles, find_files
from gossamer.training.data.parsing.structured_files import StructuredFiles
from gossamer.training.data.read_report import ReadReport
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates import chat_templates, template_process
from gossamer.training.models.templates.chat_templates import ChatTemplate, Renderer
from gossamer.training.publish.model_folder import ModelFolderError, write_model
from gossamer.training.serialization import read_safetensors
from tests.training.one_byte.digit_learners import digits_spec, learner
from tests.training.tiny_models import save_model


def in_parts(change: Callable[[Path], object]) -> Callable[[Path], object]:
    """Apply ``change`` to a model with a sharded checkpoint."""

    def spoil(folder: Path) -> None:
        for file in folder.iterdir():
            file.unlink()
        save_model(folder, "llama", max_shard_size="20KB")
        change(folder)

    return spoil


def write(name: str, text: str) -> Callable[[Path], object]:
    return lambda folder: (folder / name).write_text(text)


def become_a_folder(folder: Path) -> None:
    (folder / "config.json").unlink()
    (folder / "config.json").mkdir()


def add_own_key(folder: Path) -> None:
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"gossamer": 5}))


INDEX = pretrained_weights.INDEX


@pytest.mark.parametrize(
    ("spoil", "expected", "helps"),
    [
        (write("tokenizer_config.json", "{"), "tokenizer_config.json: it is not JSON", "copy or download"),
        (write("tokenizer_config.json", "[]"), "expected an object", "copy or download"),
        (become_a_folder, "Is a directory", "ls -l"),
        (add_own_key, "its key gossamer", "invite"),
        (in_parts(write(INDEX, "{}")), "weight_map", "copy or download"),
        (in_parts(write(INDEX, " " * 300)), "longer than 200 bytes", "copy or download"),
        (in_parts(lambda folder: next(folder.glob("model-*")).unlink()), "No such file", "ls -l"),
    ],
)
def test_damaged_model_error_has_a_fix(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    spoil: Callable[[Path], object],
    expected: str,
    helps: str,
) -> None:
    save_model(tmp_path)
    spoil(tmp_path)
    if "longer" in expected:
        monkeypatch.setattr(pretrained_weights, "INDEX_BYTES_MAX", 200)
    with pytest.raises(PretrainedError, match=expected) as refused:
        Pretrained.read(tmp_path).read_weights(tmp_path)
    assert helps in refused.value.fix


@pytest.mark.usefixtures("unshared_skeletons")
def test_missing_optional_library_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gemma 3n's vision tower needs timm, and transformers' message begins with an empty line."""
    save_model(tmp_path)

    def needs_timm(*_: Any, **__: Any) -> Any:
        raise ImportError("\nTimmWrapperModel requires the timm library but it was not found.")

    monkeypatch.setattr(transformers.AutoModelForCausalLM, "from_config", needs_timm)
    with pytest.raises(PretrainedError, match="needs timm") as refused:
        Pretrained.read(tmp_path).shapes()
    assert refused.value.fix.startswith("pip install timm")


def test_tokenizer_without_vocabulary_is_rejected(tmp_path: Path) -> None:
    save_model(tmp_path)
    transformers.GPT2Tokenizer().save_pretrained(tmp_path)
    with pytest.raises(PretrainedError, match="no vocabulary") as refused:
        Pretrained.read(tmp_path).check_tokenizer(1000)
    assert "NAME ON THE HUB" in refused.value.fix


def test_oversized_template_and_failed_renderer_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    long = "x" * (chat_templates.TEMPLATE_CHARS_MAX + 1)
    with pytest.raises(PretrainedError, match="the limit is") as refused:
        ChatTemplate.of({"chat_template.jinja": long}, end=None)
    assert "write a shorter one to chat_template.jinja" in refused.value.fix
    chat_templates.SPARE.clear()  # Reuse no other test's process.
    monkeypatch.setattr(template_process, "READY", b"something else\n")
    renderer = Renderer(ChatTemplate.of({}, end=None), ends=[])
    with pytest.raises(DataError, match="did not start") as started:
        renderer.render([Conversation((ChatMessage("user", "Hi"),))])
    assert "-m gossamer.training.models.templates.template_process" in started.value.fix


def test_short_or_damaged_text_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="the text is too short: 5 bytes"):
        Corpus.of([b"Hello"])
    file = tmp_path / "a.txt.gz"
    file.write_bytes(packed := gzip.compress(b"Once upon a time there was a river.\n" * 9000))
    report = ReadReport()
    texts = TextFiles(tmp_path, find_files(tmp_path, None, report))
    list(texts.documents(report))
    file.write_bytes(packed[:-300])
    with pytest.raises(DataError, match="cannot read") as refused:
        list(texts.documents(report))
    assert "damaged" in refused.value.fix


def test_oversized_safetensors_header_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    from safetensors.torch import save

    monkeypatch.setattr("gossamer.training.serialization.HEADER_BYTES_MAX", 8)
    with pytest.raises(ValueError, match="a header of"):
        read_safetensors(save({"a": torch.zeros(1)}))


def test_only_huggingface_models_export_to_a_directory(tmp_path: Path) -> None:
    with pytest.raises(ModelFolderError, match="is written to a file") as refused:
        write_model(tmp_path / "out", None, {}, merged=False, card=None)  # type: ignore[arg-type]
    assert isinstance(refused.value, GossamerError)


def test_one_byte_checkpoint_without_state_is_rejected() -> None:
    from safetensors.torch import save

    one = learner(digits_spec(), 0)
    whole = one.save("here")
    tensors, metadata = read_safetensors(whole)
    assert one.read_applied(whole) == "here"
    with pytest.raises(CheckpointError, match="it holds no state of this model"):
        one.load(save({"other": tensors["state"]}, metadata=metadata))


def test_file_damaged_between_reads_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl.gz"
    file.write_bytes(packed := gzip.compress(b'{"text": "Once upon a time"}\n' * 9000))
    report = ReadReport()
    files = StructuredFiles(tmp_path, find_files(tmp_path, None, report))
    list(files.documents(report))
    file.write_bytes(packed[:-30])
    with pytest.raises(DataError, match="cannot read") as refused:
        list(files.documents(report))
    assert "damaged" in refused.value.fix
