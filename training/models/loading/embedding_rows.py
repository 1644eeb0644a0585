"""Reads rows of a checkpoint's embeddings and output head, and recognizes those that were never trained."""

from collections.abc import Collection, Sequence
from pathlib import Path

import torch
from torch import Tensor

from gossamer.training.models import huggingface
from gossamer.training.models.formats.checkpoint import Checkpoint, LazyTensor
from gossamer.training.models.loading.checkpoint_keys import Renamed, sources_of

UNTRAINED_DISTANCE = 0.1
"""A row is untrained if it is this close to another row, to their mean or to zero, relative to the rows' spread.

Tokens that pretraining never saw all get the same updates, and resizing initializes new ones to the mean. The end
of turn measures 0.02 in SmolLM2-135M and 0.19 in its instruction-tuned version; ordinary tokens measure 0.6 to 1.2.
The result is part of run ids, so all members of a run need the same rule.
"""

BLOCK_VALUES = 1 << 21


class EmbeddingRows:
    """Reads the files, so results do not depend on how a member holds the model. Raises PretrainedError."""

    def __init__(self, config: str, files: Sequence[Path]) -> None:
        self._skeleton = skeleton = huggingface.skeleton_of(config)
        self._checkpoint = Checkpoint(files)
        parameters, stored = dict(skeleton.named_parameters(remove_duplicate=False)), self._checkpoint.tensors
        self._by_name = {
            source.names[0]: stored[source.keys[0]]
            for source in sources_of(skeleton, stored)
            if isinstance(source, Renamed) and source.names[0] in parameters
        }
        self._stored = {parameters[name]: tensor for name, tensor in self._by_name.items()}

    def breaks_tie(self) -> bool:
        """Return whether the config ties the head to the embeddings, but the files have a different one.

        transformers then uses the stored head, whereas other programs believe the config.
        """
        weight, named = self._skeleton.get_input_embeddings().weight, self._skeleton.named_parameters
        names = [name for name, each in named(remove_duplicate=False) if each is weight]
        copies, step = (
            [self._by_name[name] for name in names if name in self._by_name],
            BLOCK_VALUES // weight.shape[1],
        )
        blocks = [slice(start, min(start + step, len(weight))) for start in range(0, len(weight), step)]
        return any(
            not torch.equal(copies[0][rows].float(), other[rows].float())
            for other in copies[1:]
            for rows in blocks
        )

    def read(self, path: str, ids: Sequence[int]) -> Tensor:
        """Return the rows ``ids`` of the layer at ``path``, in fp32."""
        return _rows(self._stored[self._skeleton.get_submodule(path).weight], ids)

    def untrained(self, inputs: Collection[int], targets: Collection[int]) -> set[int]:
        """Return the ``inputs`` with untrained embeddings, and the ``targets`` with untrained rows of the head."""
        layers = self._skeleton.get_input_embeddings(), self._skeleton.get_output_embeddings()
        wanted: dict[Tensor, set[int]] = {}
        for layer, ids in zip(layers, (inputs, targets), strict=True):
            stored = self._stored.get(getattr(layer, "weight", None))
            if stored is not None and stored.get_shape() == list(layer.weight.shape):
                wanted.setdefault(layer.weight, set()).update(
                    each for each in ids if each < len(layer.weight)
                )
        return {
            each
            for weight, ids in wanted.items()
            if ids
            for each in _untrained(self._stored[weight], sorted(ids))
        }


def _rows(matrix: LazyTensor, ids: Sequence[int]) -> Tensor:
    return torch.cat([matrix[each : each + 1].float() for each in ids])


def _untrained(matrix: LazyTensor, ids: Sequence[int]) -> list[int]:
    count, width = matrix.get_shape()
    rows, step = _rows(matrix, ids).double(), max(1, BLOCK_VALUES // width)
    nearest, total, squares = rows.norm(dim=1), rows.new_zeros(width), rows.new_zeros(())
    for start in range(0, count, step):
        block = matrix[start : min(count, start + step)].double()
        is_itself = torch.tensor(ids)[:, None] == torch.arange(start, start + len(block))
        nearest = nearest.minimum(torch.cdist(rows, block).masked_fill(is_itself, torch.inf).amin(1))
        total += block.sum(0)
        squares += block.square().sum()
    mean = total / count
    limit = UNTRAINED_DISTANCE * (squares / count - mean.square().sum()).sqrt()
    nearest = nearest.minimum((rows - mean).norm(dim=1))
    return [each for each, distance in zip(ids, nearest, strict=True) if distance < limit]
