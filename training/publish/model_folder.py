"""Exports a trained model as a directory that loads like the model the run started from.

The directory holds the weights, config, tokenizer, chat template, generation config, license and model card.
A LoRA run exports either the adapters in peft's format or the full model with the adapters merged in. Adapters name
a base model on the hub, and come with any other, or with one whose tokenizer or stop tokens do not suit them.
An earlier export is replaced only once the new one is complete.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import torch
from msgspec import UNSET
from safetensors.torch import save
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.common.system.files import is_same_file, write_text
from gossamer.common.system.locks import FOLDER_LOCK
from gossamer.training.inner.tasks import Task
from gossamer.training.models.adapters import lora, token_deltas
from gossamer.training.models.definition.pretrained_config import CONFIG
from gossamer.training.models.definition.towers import is_multimodal
from gossamer.training.models.formats.original_folder import original_folder
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.loading.adapter_folder import ADAPTER_CONFIG, ADAPTER_WEIGHTS, OWN_FOLDER
from gossamer.training.models.tuning.tuned_checkpoint import tuned_config, tuned_layout, tuned_tensors
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.base_copy import copy_base
from gossamer.training.publish.companion_files import companion_files, includes_base
from gossamer.training.publish.history import History
from gossamer.training.publish.license import License
from gossamer.training.publish.local_paths import without_paths
from gossamer.training.publish.loss_chart import draw_losses
from gossamer.training.publish.model_card import CHART, BaseModel, ModelCard, write_card
from gossamer.training.publish.private_runs import private_runs_in
from gossamer.training.publish.receipt import RECEIPT, Receipt
from gossamer.training.publish.shard_writer import write_shards
from gossamer.training.publish.unfinished import STAGING, check_free_space, replacing_folder

CARD = "README.md"
FILE_BYTES = 4 * 10**9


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
    history: History | None = None,
    dtype: torch.dtype | None = None,
    has_base: bool = True,
    rounded: BaseDtype | None = None,
) -> WrittenModel:
    """Export the model of ``task`` with the trained ``weights`` to ``folder``.

    A LoRA model exports only its adapters unless ``merged``. A full model is stored as ``dtype``, by default
    the base model's. ``has_base`` is false if the base model's weights are lost. See ``tuned_tensors`` for
    ``rounded``. Raises GossamerError or OSError.
    """
    if not isinstance(task, TunedModel):
        raise ModelFolderError(
            "this run's model is written to a file, not to a directory",
            why="only Hugging Face models are exported as directories",
            fix="pass a file: gossamer export --out model.safetensors",
        )
    check_base_not_overwritten(folder, task)
    receipt = Receipt.of_folder(folder, card.run_id)
    _check_destination(folder, receipt)
    adapter = task.spec.lora is not UNSET and not merged
    if adapter and token_deltas.trained_rows(task.model) and task.base_rows().breaks_tie():
        raise ModelFolderError(
            "these adapters would be loaded with a wrong output head",
            why="the base model stores its own head, but its config ties the head to the embeddings, and so would peft",
            fix="export the whole model: gossamer export --merged --out FOLDER",
        )
    with_base = adapter and has_base and includes_base(task)
    card = replace(card, private_runs=private_runs_in(task, card.private_runs))
    with replacing_folder(folder, receipt.names.__contains__) as staging:
        for name, data in companion_files(task, card.private_runs, history).items():
            if name != CONFIG or with_base:
                (staging / name).write_bytes(data)
        if adapter:
            _write_adapter(staging, task, weights, with_base=with_base)
        else:
            _write_full_model(staging, task, weights, dtype, rounded=rounded)
        base = BaseModel(
            _base_folder(task), License.of(task.files()).fields, is_multimodal(task.model), with_base
        )
        text = write_card(card, task.spec, base, adapter=adapter, chats=task.chats)
        write_text(staging / CARD, text)
        if card.record.has_chart:
            (staging / CHART).write_bytes(draw_losses(card.record))
        _add_receipt(staging, folder, receipt)
        size = sum(file.stat().st_size for file in staging.iterdir())
    return WrittenModel("adapter" if adapter else "model", folder, size)


def write_gguf_card(gguf: Path, task: TunedModel, card: ModelCard) -> Path | None:
    """Write the card next to the file, unless something else has its name. Raises GossamerError or OSError."""
    path, receipt = gguf_card_path(gguf), Receipt.of_file(gguf, card.run_id)
    if not receipt.may_replace(path):
        return None
    card = replace(card, private_runs=private_runs_in(task, card.private_runs))
    base = BaseModel(_base_folder(task), License.of(task.files()).fields)
    with receipt.replacing(path) as staged:
        write_text(staged, write_card(card, task.spec, base, adapter=False, chats=task.chats, gguf=gguf.name))
    return path


def gguf_card_path(gguf: Path) -> Path:
    return gguf.with_suffix(f".{CARD}")


def _add_receipt(staging: Path, folder: Path, receipt: Receipt) -> None:
    """Check the files in ``folder`` that will be replaced or deleted. They may have changed during a long export."""
    for file in sorted(folder.iterdir()):
        if (staging / file.name).exists() or file.name in receipt.names:
            receipt.check(file, [staging / file.name])
    for file in staging.iterdir():
        receipt.add(file, folder / file.name)
    (staging / RECEIPT).write_bytes(receipt.to_bytes())


def _base_folder(task: TunedModel) -> Path | None:
    """Return the folder by whose name the card calls the base model: the user's own, or else the node's copy."""
    if task.folder is None:
        return None
    return original_folder(task.pretrained.weights_in(task.folder)[0])


def _write_adapter(folder: Path, task: TunedModel, weights: Mapping[str, Tensor], *, with_base: bool) -> None:
    assert task.spec.lora is not UNSET
    config = lora.adapter_config(task.model, task.spec.lora)
    config.base_model_name_or_path = OWN_FOLDER if with_base else task.spec.name or None
    config.revision = None if with_base or task.spec.revision is UNSET else task.spec.revision
    config.inference_mode = True
    config.save_pretrained(folder)
    _make_reproducible(folder / ADAPTER_CONFIG)
    tensors = {
        name: tensor.detach().cpu().contiguous()
        for name, tensor in lora.peft_weights(task.model, weights).items()
    }
    for path, ids in token_deltas.trained_rows(task.model).items():
        name = path + token_deltas.SUFFIX
        tensors[lora.peft_key(name)] = (
            task.base_rows().read(path, ids) + token_deltas.SCALE * weights[name].detach().cpu()
        )
    # save_file would hide the cause of a failure, such as a full disk, in an error of its own.
    (folder / ADAPTER_WEIGHTS).write_bytes(save(tensors, metadata={"format": "pt"}))
    if with_base:
        assert task.folder is not None
        copy_base(task.pretrained.weights_in(task.folder), folder)


def _make_reproducible(adapter_config: Path) -> None:
    """peft writes the system's line ends, and a set in an order that differs between processes."""
    fields = json.loads(adapter_config.read_bytes())
    if isinstance(fields["target_modules"], list):
        fields["target_modules"].sort()
    write_text(adapter_config, json.dumps(fields, indent=2, sort_keys=True))


def _write_full_model(
    folder: Path,
    task: TunedModel,
    weights: Mapping[str, Tensor],
    dtype: torch.dtype | None,
    *,
    rounded: BaseDtype | None,
) -> None:
    write_text(folder / CONFIG, without_paths(tuned_config(task, dtype)))
    layout = tuned_layout(task, weights, dtype)
    check_free_space(folder.parent, sum(tensor.nbytes for tensor in layout.values()))
    tensors = tuned_tensors(task, weights, dtype, in_blocks=True, rounded=rounded)
    write_shards(folder, layout, tensors, file_bytes=FILE_BYTES)


def check_base_not_overwritten(out: Path, task: TunedModel) -> None:
    check_not_overwritten(out, [] if task.folder is None else task.pretrained.weights_in(task.folder))


def check_not_overwritten(out: Path, base_files: Sequence[Path]) -> None:
    """Raise ModelFolderError if writing the file or folder ``out`` would replace the base model's weights."""
    paths = [file.resolve() for file in base_files]
    # transformers prefers a single file of weights to the shards next to it.
    shards = [path for path in paths if path.with_name(pretrained_weights.INDEX).exists()]
    paths += [path.with_name(pretrained_weights.WEIGHTS) for path in shards]
    # The node's files are usually hard links to the originals.
    originals = [(out / file.name if out.is_dir() else out, file) for file in base_files if file.exists()]
    is_linked = any(original.exists() and is_same_file(original, file) for original, file in originals)
    if is_linked or any(path.is_relative_to(out.resolve()) for path in paths):
        raise ModelFolderError(
            f"{out} holds the model that this run started from",
            why="the run is tied to exactly these weights, and needs them to start again or to merge adapters",
            fix="choose another path: gossamer export --out PATH",
        )


def _check_destination(folder: Path, receipt: Receipt) -> None:
    """Raise GossamerError unless ``folder`` is missing, empty or an unchanged export of this run."""
    if not folder.exists():
        return
    if not folder.is_dir():
        raise ModelFolderError(
            f"{folder} is a file",
            why="a model is written to its own folder, so that none of your files are overwritten",
            fix="choose a new folder: gossamer export --out FOLDER",
        )
    files = [file for file in sorted(folder.iterdir()) if file.name not in (STAGING, FOLDER_LOCK, RECEIPT)]
    if files and not receipt.names:
        raise receipt.refusal(folder / CARD if (folder / CARD).exists() else files[0])
    for file in files:
        if file.name in receipt.names:
            receipt.check(file)
