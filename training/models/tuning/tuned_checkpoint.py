"""Produces the checkpoint of a tuned model: the base checkpoint's own tensors, with the trained ones replaced.

Everything that training does not touch is kept under its original name, including towers, buffers and tensors
that transformers does not load. Tensors are produced one at a time, so memory does not grow with the model.
"""

import json
import math
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import EllipsisType
from typing import Any

import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition import towers
from gossamer.training.models.definition.pretrained_config import as_json, unusable, without_quantization
from gossamer.training.models.formats.checkpoint import WEIGHT_DTYPES, LazyTensor, open_checkpoint
from gossamer.training.models.formats.table import FORMATS, BaseDtype
from gossamer.training.models.formats.weight_files import StoredTensor
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.loading.checkpoint_keys import Converted, Update, sources_of
from gossamer.training.models.streaming.base_reader import BaseReader
from gossamer.training.models.tuning.tuned_model import TunedModel

BLOCK_VALUES = 1 << 22


def tuned_config(task: TunedModel, dtype: torch.dtype | None = None) -> str:
    """Return the config.json that belongs to ``tuned_tensors``. Raises PretrainedError."""
    if dtype is None:
        files = [] if task.folder is None else task.pretrained.weights_in(task.folder)
        dtype = pretrained_weights.stored_dtype(files)
    fields = without_quantization(json.loads(task.exported.config))
    return as_json(fields | {"dtype": str(dtype).removeprefix("torch.")})


def tuned_layout(
    task: TunedModel, weights: Mapping[str, Tensor], dtype: torch.dtype | None = None
) -> dict[str, Tensor]:
    """Return ``tuned_tensors`` on the ``meta`` device, without reading the base's weights. Raises PretrainedError."""
    if task.folder is None:
        return {key: tensor.to("meta") for key, tensor in tuned_tensors(task, weights, dtype)}
    with open_checkpoint(task.pretrained.weights_in(task.folder)) as stored:
        return {
            key: torch.empty(tensor.get_shape(), dtype=_exported_dtype(tensor, dtype), device="meta")
            for key, tensor in stored.items()
        }


def tuned_tensors(
    task: TunedModel,
    weights: Mapping[str, Tensor],
    dtype: torch.dtype | None = None,
    *,
    in_blocks: bool = False,
    rounded: BaseDtype | None = None,
) -> Iterator[tuple[str, Tensor]]:
    """Yield the checkpoint's tensors by key, given the trained ``weights``. Raises PretrainedError.

    Weights are converted to ``dtype``; by default each keeps the dtype that it has in the base checkpoint. With
    ``in_blocks``, large tensors are yielded as consecutive blocks of rows. With ``rounded``, the base has the values
    of that format.
    """
    skeleton = huggingface.skeleton_of(task.pretrained.config)
    if task.folder is None:
        yield from _without_base(skeleton, weights, dtype or torch.float32)
        return
    files, updates, applied = task.pretrained.weights_in(task.folder), _updates(task, weights), set[Update]()
    roundings = BaseReader(task.pretrained.config, files).roundings(FORMATS[rounded]) if rounded else {}
    updates |= {name: partial(_rounded_first, each, updates.get(name)) for name, each in roundings.items()}
    with open_checkpoint(files) as stored:
        for source in sources_of(skeleton, stored):
            own = {name: updates[name] for name in source.names if name in updates}
            applied.update(own.values())
            if isinstance(source, Converted) and own:
                blocks: Iterable[tuple[str, Tensor]] = source.updated(stored, own).items()
            else:
                update = own.get(source.names[0])
                may_split = in_blocks and source.names[0] not in roundings  # A matrix is rounded as a whole.
                blocks = (
                    (key, block) for key in source.keys for block in _blocks(stored[key], update, may_split)
                )
            for key, block in blocks:
                yield key, block.to(_exported_dtype(stored[key], dtype)).contiguous()
    for name in sorted(name for name, update in updates.items() if update not in applied):
        raise unusable("the base model", f"none of its tensors corresponds to the trained {name}")


def _exported_dtype(stored: LazyTensor, dtype: torch.dtype | None) -> torch.dtype:
    if stored.get_dtype() in WEIGHT_DTYPES:
        return dtype or WEIGHT_DTYPES[stored.get_dtype()]
    assert isinstance(stored, StoredTensor), "quantized tensors are presented as weights"
    return stored.dtype


def _blocks(stored: LazyTensor, update: Update | None, may_split: bool) -> Iterator[Tensor]:
    shape = stored.get_shape()
    if not may_split or math.prod(shape) <= BLOCK_VALUES:
        yield stored[...] if update is None else update(stored[...].float())
        return
    values = stored if isinstance(stored, StoredTensor) else stored[...]  # Quantized tensors are read whole.
    count = max(1, BLOCK_VALUES // math.prod(shape[1:]))
    for start in range(0, shape[0], count):
        rows = slice(start, start + count)
        yield values[rows] if update is None else update(values[rows].float(), rows)


def decoder_keys(task: TunedModel) -> set[str] | None:
    """Return the checkpoint keys of a multimodal model's text decoder, or None if the model has no towers."""
    if task.folder is None or not towers.is_multimodal(task.model):
        return None
    skeleton = huggingface.skeleton_of(task.pretrained.config)
    decoder = towers.trainable_modules(skeleton, freeze_towers=True)
    paths = {path for path, module in skeleton.named_modules(remove_duplicate=False) if module in decoder}
    with open_checkpoint(task.pretrained.weights_in(task.folder)) as stored:
        return {
            key
            for source in sources_of(skeleton, stored)
            if source.names[0].rpartition(".")[0] in paths
            for key in source.keys
        }


def _without_base(
    skeleton: Any, weights: Mapping[str, Tensor], dtype: torch.dtype
) -> Iterator[tuple[str, Tensor]]:
    """Yield ``weights``, which are all of the model's, under the keys that ``save_pretrained`` uses."""
    loading, _ = huggingface.weight_conversions(skeleton)
    for key, tensor in loading.revert_weight_conversion(skeleton, dict(weights)).items():
        yield key, tensor.detach().to("cpu", dtype, copy=True).contiguous()


def _updates(task: TunedModel, weights: Mapping[str, Tensor]) -> dict[str, Update]:
    """Return the updates by parameter name. Tied parameters share one update."""
    if task.spec.lora is not UNSET:
        return dict(lora.mergers(task.model, weights))
    parameters = dict(task.model.named_parameters(remove_duplicate=False))
    updates = {parameters[name]: partial(_replaced, value) for name, value in weights.items()}
    return {name: updates[parameter] for name, parameter in parameters.items() if parameter in updates}


def _rounded_first(rounding: Update, update: Update | None, base: Tensor) -> Tensor:
    return rounding(base) if update is None else update(rounding(base))


def _replaced(value: Tensor, _base: Tensor, rows: slice | EllipsisType = ...) -> Tensor:
    return value.detach()[rows].to("cpu", torch.float32, copy=True)
