"""Micro-batching, which does not change the result, apart from rounding."""

from collections.abc import Iterator

import torch

from gossamer.training.data.batches.windows import Batch
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.models.streaming.layer_stream import Streaming


def streaming_of(plan: MemoryPlan | None) -> Streaming | None:
    """Return the ``streaming`` argument of ``build_task`` for ``plan``."""
    return (
        None
        if plan is None or plan.stream_from is None
        else Streaming(plan.stream_from, plan.resident_layers)
    )


def rows_in(batch: Batch) -> int:
    inputs = batch[0]
    return len(inputs.tokens if isinstance(inputs, PackedInputs) else inputs)


def micro_batches(batch: Batch, rows: int | None) -> Iterator[Batch]:
    """Split ``batch`` into micro-batches of at most ``rows`` rows. With None, yield it whole."""
    inputs, targets = batch
    packed = isinstance(inputs, PackedInputs)
    count = rows_in(batch)
    if rows is None or count <= rows:
        yield batch
    elif packed and inputs.logit_indices is not None:
        yield from _split_sparse_targets(inputs, targets, rows)
    else:
        for start in range(0, count, rows):
            part = slice(start, start + rows)
            yield _rows_of(inputs, part) if packed else inputs[part], targets[part]


def _split_sparse_targets(inputs: PackedInputs, targets: torch.Tensor, rows: int) -> Iterator[Batch]:
    """Split a batch that has targets only at the ascending positions ``inputs.logit_indices``."""
    assert inputs.logit_indices is not None
    count, length = inputs.tokens.shape
    starts = range(0, count, rows)
    firsts = torch.tensor([start * length for start in starts], device=inputs.logit_indices.device)
    bounds = [*torch.searchsorted(inputs.logit_indices, firsts).tolist(), len(inputs.logit_indices)]
    for index, start in enumerate(starts):
        selected = slice(bounds[index], bounds[index + 1])
        if selected.start < selected.stop:
            micro_batch = _rows_of(inputs, slice(start, start + rows))
            indices = inputs.logit_indices[selected] - start * length
            yield micro_batch._replace(logit_indices=indices), targets[selected]


def _rows_of(inputs: PackedInputs, rows: slice) -> PackedInputs:
    positions = None if inputs.positions is None else inputs.positions[rows]
    return PackedInputs(inputs.tokens[rows], positions)
