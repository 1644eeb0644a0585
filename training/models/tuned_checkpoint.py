"""Produces the checkpoint of a tuned model: the base checkpoint's own tensors, with the trained ones replaced.

Everything that training does not touch is kept under its original name, including towers, buffers and tensors
that transformers does not load. Tensors are produced one at a time, so memory does not grow with the model.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.training.models import huggingface, lora, pretrained_weights, towers
from gossamer.training.models.checkpoint import WEIGHT_DTYPES, open_checkpoint
from gossamer.training.models.checkpoint_keys import Update, sources_of
from gossamer.training.models.pretrained_config import as_json, unusable, without_quantization
from gossamer.training.models.tuned_model import TunedModel


def tuned_config(task: TunedModel, dtype: torch.dtype | None = None) -> str:
    """Return the config.json that belongs to ``tuned_tensors``. Raises PretrainedError."""
    if dtype is None:
        files = [] if task.folder is None else task.pretrained.weights_in(task.folder)
        dtype = pretrained_weights.stored_dtype(files)
    fields = without_quantization(json.loads(task.pretrained.config))
    return as_json(fields | {"dtype": str(dtype).removeprefix("torch.")})


def tuned_tensors(
    task: TunedModel, weights: Mapping[str, Tensor], dtype: torch.dtype | None = None
) -> Iterator[tuple[str, Tensor]]:
    """Yield the checkpoint's tensors by key, given the trained ``weights``. Raises PretrainedError.

    Weights are converted to ``dtype``; by default each keeps the dtype that it has in the base checkpoint.
    """
    skeleton = huggingface.build(task.pretrained.config, torch.device("meta"))
    if task.folder is None:
        yield from _without_base(skeleton, weights, dtype or torch.float32)
        return
    updates, applied = _updates(task, weights), set[Update]()
    with open_checkpoint(task.pretrained.weights_in(task.folder)) as stored:
        for source in sources_of(skeleton, stored):
            own = {name: updates[name] for name in source.names if name in updates}
            applied.update(own.values())
            tuned = source.updated(stored, own) if own else {}
            for key in source.keys:
                tensor = tuned[key] if own else stored[key][...]
                if stored_dtype := WEIGHT_DTYPES.get(stored[key].get_dtype()):
                    tensor = tensor.to(dtype or stored_dtype)
                yield key, tensor.contiguous()
    for name in sorted(name for name, update in updates.items() if update not in applied):
        raise unusable("the base model", f"none of its tensors corresponds to the trained {name}")


def decoder_keys(task: TunedModel) -> set[str] | None:
    """Return the checkpoint keys of a multimodal model's text decoder, or None if the model has no towers."""
    if task.folder is None or not towers.is_multimodal(task.model):
        return None
    skeleton = huggingface.build(task.pretrained.config, torch.device("meta"))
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


def _replaced(value: Tensor, _base: Tensor) -> Tensor:
    return value.detach().to("cpu", torch.float32, copy=True)
