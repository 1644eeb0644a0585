"""Exports a trained model as a directory that loads like the model the run started from.

The directory holds the weights, config, tokenizer, chat template, generation config and model card. A LoRA
run exports either the adapters in peft's format or the full model with the adapters merged in. A directory
with unrelated files is never touched, and an earlier export is replaced only once the new one is complete.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from msgspec import UNSET
from safetensors.torch import save_file
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.training.inner.tasks import Task
from gossamer.training.models import lora, pretrained_weights
from gossamer.training.models.chat_templates import PLAIN_TEMPLATE, TEMPLATE_FILE
from gossamer.training.models.pretrained import EXTRA_FILES
from gossamer.training.models.pretrained_config import CONFIG
from gossamer.training.models.tuned_checkpoint import tuned_config, tuned_tensors
from gossamer.training.models.tuned_model import TunedModel
from gossamer.training.publish.loss_chart import draw_losses
from gossamer.training.publish.model_card import CHART, TAG, ModelCard, write_card

CARD = "README.md"
FILE_BYTES = 4 * 10**9

_STAGING = ".writing"


class ModelFolderError(GossamerError):
    """The model cannot be exported to that location or in that form."""


@dataclass(frozen=True, slots=True)
class WrittenModel:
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
    """Export the model of ``task`` with the trained ``weights`` to ``folder``.

    A LoRA model exports only its adapters unless ``merged``. A full model is stored as ``dtype``, by default
    the base model's. Raises GossamerError or OSError.
    """
    if not isinstance(task, TunedModel):
        raise ModelFolderError(
            "this run's model is written to a file, not to a directory",
            why="only Hugging Face models are exported as directories",
            fix="pass a file: gossamer export --out model.safetensors",
        )
    _check_destination(folder)
    check_base_not_overwritten(folder, task)
    adapter = task.spec.lora is not UNSET and not merged
    staging = folder / _STAGING
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    try:
        for name, data in companion_files(task).items():
            if not adapter or name != CONFIG:
                (staging / name).write_bytes(data)
        if adapter:
            _write_adapter(staging, task, weights)
        else:
            _write_full_model(staging, task, weights, dtype)
        text = write_card(card, task.spec, adapter=adapter, chats=task.chats)
        (staging / CARD).write_text(text, encoding="utf-8")
        if card.record.has_chart:
            (staging / CHART).write_bytes(draw_losses(card.record))
        for file in staging.iterdir():  # safetensors creates files that only their owner can read.
            shutil.copymode(staging / CARD, file)
        size = sum(file.stat().st_size for file in staging.iterdir())
        _replace(folder, staging)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return WrittenModel("adapter" if adapter else "model", folder, size)


def companion_files(task: Task | TunedModel) -> dict[str, bytes]:
    """Return the files, by name, that programs need next to the weights to load the model."""
    if not isinstance(task, TunedModel):
        return {}
    files = task.files()
    files.pop(CARD, None)  # It holds only the base model's license entries.
    if task.has_plain_template:
        files[TEMPLATE_FILE] = PLAIN_TEMPLATE.encode()
    return files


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


def _write_full_model(
    folder: Path, task: TunedModel, weights: Mapping[str, Tensor], dtype: torch.dtype | None
) -> None:
    (folder / CONFIG).write_text(tuned_config(task, dtype), encoding="utf-8")
    files: list[Path] = []
    for shard in _shards(tuned_tensors(task, weights, dtype)):
        files.append(folder / f"{len(files)}.safetensors")
        save_file(shard, files[-1], metadata={"format": "pt"})
        shard.clear()
    names = [f"model-{number:05}-of-{len(files):05}.safetensors" for number in range(1, len(files) + 1)]
    if len(files) == 1:
        names = [pretrained_weights.WEIGHTS]
    pretrained_weights.write_index(
        [file.rename(folder / name) for file, name in zip(files, names, strict=True)]
    )


def _shards(tensors: Iterable[tuple[str, Tensor]]) -> Iterator[dict[str, Tensor]]:
    """Group ``tensors`` into files of at most ``FILE_BYTES``. A larger tensor gets a file of its own."""
    shard: dict[str, Tensor] = {}
    size = 0
    for name, tensor in tensors:
        if shard and size + tensor.nbytes > FILE_BYTES:
            yield shard
            shard, size = {}, 0
        shard[name] = tensor
        size += tensor.nbytes
    yield shard


def check_base_not_overwritten(out: Path, task: TunedModel) -> None:
    files = [] if task.folder is None else task.pretrained.weights_in(task.folder)
    if any(file.resolve().is_relative_to(out.resolve()) for file in files):
        raise ModelFolderError(
            f"{out} holds the model that this run started from",
            why="the node reads it again whenever it starts, and whenever it merges adapters into it",
            fix="choose another path: gossamer export --out PATH",
        )


def _check_destination(folder: Path) -> None:
    """Raise ModelFolderError unless ``folder`` is missing, empty or an earlier export."""
    if not folder.exists():
        return
    if folder.is_dir():
        others = [file.name for file in folder.iterdir() if file.name != _STAGING]
        if not others or (CARD in others and f"\n- {TAG}\n" in (folder / CARD).read_text(errors="replace")):
            return
    raise ModelFolderError(
        f"{folder} contains other files" if folder.is_dir() else f"{folder} is a file",
        why="a model is written to its own folder, so that none of your files are overwritten",
        fix="choose a new folder: gossamer export --out FOLDER",
    )


def _replace(folder: Path, staging: Path) -> None:
    for file in folder.iterdir():
        if file.is_file() and (file.suffix == ".safetensors" or file.name in _ALL_BUT_WEIGHTS):
            file.unlink()
    for file in staging.iterdir():
        file.replace(folder / file.name)


_ALL_BUT_WEIGHTS = {
    *EXTRA_FILES,
    CONFIG,
    CARD,
    CHART,
    "tokenizer.json",
    "adapter_config.json",
    pretrained_weights.INDEX,
}
