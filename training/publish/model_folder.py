"""The result of a run as a directory that does what the model did from which the run began.

Owns which files are written and their names: weights, config, tokenizer with its chat template, generation config and a
card; for a run that trains adapters these alone, as peft loads them, or the whole model with them folded in. A folder
that holds anything else is left alone, and one with an earlier result changes only once all of the new one is written.

Relies on: transformers and peft for the formats of their files.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from msgspec import UNSET
from safetensors.torch import save_file
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.training.inner.tasks import Task
from gossamer.training.models import huggingface, lora, pretrained_weights
from gossamer.training.models.chat_templates import PLAIN_TEMPLATE, TEMPLATE_FILE
from gossamer.training.models.pretrained import BESIDE
from gossamer.training.models.pretrained_config import CONFIG, as_json
from gossamer.training.models.tuned_model import TunedModel
from gossamer.training.publish.model_card import TAG, ModelCard, write_card

CARD = "README.md"
FILE_BYTES = "4GB"
"""Of weights at most, before they are parted."""

_BEGUN = ".writing"
"""A folder in the folder, with what is not whole yet."""

_DTYPE_NAMES = {torch.float32: "float32", torch.bfloat16: "bfloat16", torch.float16: "float16"}


class ModelFolderError(GossamerError):
    """A result that cannot be written where, or as, somebody wants it."""


@dataclass(frozen=True, slots=True)
class WrittenModel:
    """What was written."""

    kind: Literal["model", "adapter"]
    folder: Path
    bytes: int


def write_model(
    folder: Path,
    task: Task | TunedModel,
    weights: Mapping[str, Tensor],
    *,
    merged: bool,
    card: ModelCard,
    dtype: torch.dtype | None = None,
) -> WrittenModel:
    """Write the model of ``task`` with trained ``weights`` to ``folder``: adapters alone, if it has some and is not to
    be ``merged``.

    A whole model is stored as ``dtype``; None: as the one that it was made of. Raises GossamerError, and OSError.
    """
    if not isinstance(task, TunedModel):
        raise ModelFolderError(
            "this run's model is written to a file, not to a directory",
            why="a directory is the form of Hugging Face models",
            fix="name a file: gossamer export --out model.safetensors",
        )
    _check_place(folder)
    check_spares_base(folder, task)
    adapter = task.spec.lora is not UNSET and not merged
    begun = folder / _BEGUN
    shutil.rmtree(begun, ignore_errors=True)
    begun.mkdir(parents=True)
    try:
        for name, data in files_beside(task).items():
            if not adapter or name != CONFIG:
                (begun / name).write_bytes(data)
        if adapter:
            _write_adapter(begun, task, weights)
        else:
            _write_whole(begun, task, weights, dtype)
        text = write_card(card, task.spec, adapter=adapter, chats=task.chats)
        (begun / CARD).write_text(text, encoding="utf-8")
        for file in begun.iterdir():  # safetensors makes files that only their owner can read.
            shutil.copymode(begun / CARD, file)
        size = sum(file.stat().st_size for file in begun.iterdir())
        _replace(folder, begun)
    finally:
        shutil.rmtree(begun, ignore_errors=True)
    return WrittenModel("adapter" if adapter else "model", folder, size)


def files_beside(task: Task | TunedModel) -> dict[str, bytes]:
    """By name, what has to lie beside a file with the weights of ``task``, so that programs can load it."""
    if not isinstance(task, TunedModel):
        return {}
    files = task.pretrained.files()
    if task.has_plain_template:
        files[TEMPLATE_FILE] = PLAIN_TEMPLATE.encode()
    return files


# --- weights ----------------------------------------------------------------------------------------------------------


def _write_adapter(folder: Path, task: TunedModel, weights: Mapping[str, Tensor]) -> None:
    assert task.spec.lora is not UNSET
    config = lora.adapter_config(task.model, task.spec.lora)
    config.base_model_name_or_path = None if task.spec.name is UNSET else task.spec.name
    config.revision = None if task.spec.revision is UNSET else task.spec.revision
    config.inference_mode = True
    config.save_pretrained(folder)
    tensors = {
        name: tensor.detach().cpu().contiguous()
        for name, tensor in lora.peft_weights(task.model, weights).items()
    }
    save_file(tensors, folder / "adapter_model.safetensors", metadata={"format": "pt"})


def _write_whole(
    folder: Path, task: TunedModel, weights: Mapping[str, Tensor], dtype: torch.dtype | None
) -> None:
    files = [] if task.folder is None else task.pretrained.weights_in(task.folder)
    dtype = dtype or (pretrained_weights.stored_dtype(files) if files else torch.float32)
    if task.spec.lora is UNSET:
        tensors = {name: tensor.detach().to("cpu", dtype) for name, tensor in weights.items()}
    else:
        base = pretrained_weights.load(task.pretrained.config, files, dtype=dtype)
        tensors = {name: parameter.detach() for name, parameter in base.named_parameters()}
        for name, added in lora.added_weights(task.model, weights):
            tensors[name] = (tensors[name].float() + added).to(dtype)
    sketch = huggingface.build(task.pretrained.config, torch.device("meta"))
    written = {file: file.read_bytes() for file in folder.iterdir()}
    sketch.save_pretrained(folder, state_dict=tensors, max_shard_size=FILE_BYTES)
    # It writes what this version of transformers makes of the config. Programs get what the model came with.
    for file, data in written.items():
        file.write_bytes(data)
    fields = json.loads(task.pretrained.config) | {"dtype": _DTYPE_NAMES[dtype]}
    (folder / CONFIG).write_text(as_json(fields), encoding="utf-8")


# --- the folder -------------------------------------------------------------------------------------------------------


def check_spares_base(out: Path, task: TunedModel) -> None:
    """Raise ModelFolderError where writing to ``out`` would change the model that the run started from."""
    files = [] if task.folder is None else task.pretrained.weights_in(task.folder)
    if any(file.resolve().is_relative_to(out.resolve()) for file in files):
        raise ModelFolderError(
            f"{out} is what this run started from",
            why="the node reads it again whenever it starts, and whenever it merges adapters into it",
            fix="name another place: gossamer export --out PATH",
        )


def _check_place(folder: Path) -> None:
    """Raise ModelFolderError unless ``folder`` is empty, missing, or has an earlier result."""
    if not folder.exists():
        return
    if folder.is_dir():
        others = [file.name for file in folder.iterdir() if file.name != _BEGUN]
        if not others or (CARD in others and f"\n- {TAG}\n" in (folder / CARD).read_text(errors="replace")):
            return
    raise ModelFolderError(
        f"{folder} has something else in it" if folder.is_dir() else f"{folder} is a file",
        why="a model is written to a folder of its own, so that nothing of yours is lost",
        fix="name a new folder: gossamer export --out FOLDER",
    )


def _replace(folder: Path, begun: Path) -> None:
    """Put what was written in the place of an earlier result."""
    for file in folder.iterdir():
        if file.is_file() and (file.suffix == ".safetensors" or file.name in _ALL_BUT_WEIGHTS):
            file.unlink()
    for file in begun.iterdir():
        file.replace(folder / file.name)


_ALL_BUT_WEIGHTS = {*BESIDE, CONFIG, CARD, "tokenizer.json", "adapter_config.json", pretrained_weights.INDEX}
