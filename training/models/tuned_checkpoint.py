"""Produces the checkpoint of a tuned model: the base checkpoint's own tensors, with the trained ones replaced.

Everything that training does not touch is kept under its original name, including towers, buffers and tensors
that transformers does not load. Tensors are produced one at a time, so memory does not grow with the model.
"""

from __future__ import annotations

import copy
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, TypeAlias

import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.training.models import huggingface, lora, pretrained_weights, towers
from gossamer.training.models.checkpoint import WEIGHT_DTYPES, LazyTensor, open_checkpoint
from gossamer.training.models.pretrained_config import as_json, unusable, without_quantization
from gossamer.training.models.tuned_model import TunedModel

Update: TypeAlias = Callable[[Tensor], Tensor]
"""Maps a parameter's base value to its tuned value."""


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
        for source in _sources(skeleton, stored):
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
            for source in _sources(skeleton, stored)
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


class _Renamed:
    """A checkpoint tensor that transformers loads as it is."""

    def __init__(self, key: str, name: str) -> None:
        self.keys, self.names = [key], [name]

    def updated(self, stored: Mapping[str, LazyTensor], updates: Mapping[str, Update]) -> dict[str, Tensor]:
        return {self.keys[0]: updates[self.names[0]](stored[self.keys[0]][...].float())}


class _Converted:
    """Checkpoint tensors that transformers fuses, splits or permutes into parameters, such as a layer's experts."""

    def __init__(self, skeleton: Any, name: str, converter: Any, patterns: Mapping[str, str]) -> None:
        self._skeleton = skeleton
        self._converter = converter
        self._patterns = patterns
        self.keys = list(patterns)
        self.names = [name.replace(converter.target_patterns[0], each) for each in converter.target_patterns]

    def updated(self, stored: Mapping[str, LazyTensor], updates: Mapping[str, Update]) -> dict[str, Tensor]:
        """Converting element indices instead of values shows where each element of a parameter is stored."""
        shapes = [torch.Size(stored[key].get_shape()) for key in self.keys]
        sizes = [shape.numel() for shape in shapes]
        values = torch.cat([stored[key][...].float().flatten() for key in self.keys])
        converter = copy.deepcopy(self._converter)
        for key, shape, indices in zip(
            self.keys, shapes, torch.split(torch.arange(len(values)), sizes), strict=True
        ):
            converter.add_tensor(self.names[0], key, self._patterns[key], indices.view(shape))
        converted = converter.convert(self.names[0], model=self._skeleton, config=self._skeleton.config)
        for name, update in updates.items():
            indices = converted[name][0] if isinstance(converted[name], list) else converted[name]
            values[indices] = update(values[indices])
        parts = zip(self.keys, shapes, torch.split(values, sizes), strict=True)
        return {key: part.view(shape).clone() for key, shape, part in parts}


def _sources(skeleton: Any, keys: Iterable[str]) -> Iterator[_Renamed | _Converted]:
    """Group checkpoint keys by the parameters that transformers loads them into."""
    loading, transforms = huggingface.weight_conversions(skeleton)
    state = skeleton.state_dict()
    renamings = [each for each in transforms if isinstance(each, loading.WeightRenaming)]
    converters = [each for each in transforms if isinstance(each, loading.WeightConverter)]
    groups: dict[str, dict[str, str]] = defaultdict(dict)
    for key in sorted(keys, key=loading.dot_natural_key):
        name, pattern = loading.rename_source_key(
            key, renamings, converters, skeleton.base_model_prefix, state
        )
        if name not in state:
            yield _Renamed(key, key)
        elif pattern is None:
            yield _Renamed(key, name)
        else:
            groups[name][key] = pattern
    by_pattern = {pattern: converter for converter in converters for pattern in converter.source_patterns}
    for name, patterns in groups.items():
        yield _Converted(skeleton, name, by_pattern[next(iter(patterns.values()))], patterns)
