"""Maps the keys of a checkpoint to the parameters that transformers loads them into."""

import copy
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from gossamer.training.models import huggingface
from gossamer.training.models.formats.checkpoint import LazyTensor

type Update = Callable[..., Tensor]
"""Maps a parameter's fp32 base value to its tuned value. A slice as second argument selects some of its rows."""


class Renamed:
    """A checkpoint tensor that transformers loads as it is."""

    def __init__(self, key: str, name: str) -> None:
        self.keys, self.names = [key], [name]

    def loaded(self, stored: Mapping[str, LazyTensor]) -> Mapping[str, LazyTensor | Tensor]:
        return {self.names[0]: stored[self.keys[0]]}


class Converted:
    """Checkpoint tensors that transformers fuses, splits or permutes into parameters, such as a layer's experts."""

    def __init__(self, skeleton: Any, name: str, converter: Any, patterns: Mapping[str, str]) -> None:
        self._skeleton = skeleton
        self._converter = converter
        self._patterns = patterns
        self.keys = list(patterns)
        self.names = [name.replace(converter.target_patterns[0], each) for each in converter.target_patterns]

    def loaded(self, stored: Mapping[str, LazyTensor]) -> Mapping[str, LazyTensor | Tensor]:
        return self._convert(stored[key][...] for key in self.keys)

    def updated(self, stored: Mapping[str, LazyTensor], updates: Mapping[str, Update]) -> dict[str, Tensor]:
        """Converting element indices instead of values shows where each element of a parameter is stored."""
        shapes = [torch.Size(stored[key].get_shape()) for key in self.keys]
        sizes = [shape.numel() for shape in shapes]
        values = torch.cat([stored[key][...].float().flatten() for key in self.keys])
        indices = self._convert(
            map(Tensor.view, torch.split(torch.arange(len(values)), sizes), shapes, strict=False)
        )
        for name, update in updates.items():
            values[indices[name]] = update(values[indices[name]])
        parts = zip(self.keys, shapes, torch.split(values, sizes), strict=True)
        return {key: part.view(shape).clone() for key, shape, part in parts}

    def _convert(self, tensors: Iterable[Tensor]) -> dict[str, Tensor]:
        converter = copy.deepcopy(self._converter)
        for key, tensor in zip(self.keys, tensors, strict=True):
            converter.add_tensor(self.names[0], key, self._patterns[key], tensor)
        converted = converter.convert(self.names[0], model=self._skeleton, config=self._skeleton.config)
        return {name: value[0] if isinstance(value, list) else value for name, value in converted.items()}


type Source = Renamed | Converted


def sources_of(skeleton: Any, keys: Iterable[str]) -> Iterator[Source]:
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
            yield Renamed(key, key if key in state else name)
        elif pattern is None:
            yield Renamed(key, name)
        else:
            groups[name][key] = pattern
    by_pattern = {pattern: converter for converter in converters for pattern in converter.source_patterns}
    for name, patterns in groups.items():
        yield Converted(skeleton, name, by_pattern[next(iter(patterns.values()))], patterns)
