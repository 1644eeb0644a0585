"""Turns a task's batches, which are on the host, into micro-batches for the device.

Neither splitting nor padding changes the result, apart from rounding. Shape suffixes: B rows, T tokens in a row.
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch, uploaded
from gossamer.training.devices.allocator import shape_multiple
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.models.forward.packed_attention import Bounds
from gossamer.training.models.forward.packed_inputs import PackedInputs, looked_up, sliding_window_of
from gossamer.training.models.streaming.layer_stream import Streaming

SPARSE_LOGITS_BELOW = 0.875
"""If a smaller fraction of a micro-batch's tokens is in the loss mask, logits are computed only for those tokens."""
LOGIT_COUNTS, ROW_LENGTHS = 8, 4
"""In fixed shapes, the number of logits and the length of a replayed row each take one of this many values."""


def streaming_of(plan: MemoryPlan | None) -> Streaming | None:
    """Return the ``streaming`` argument of ``build_task`` for ``plan``."""
    return (
        None
        if plan is None or plan.stream_from is None
        else Streaming(plan.stream_from, plan.resident_layers)
    )


def rows_in(batch: Batch) -> int:
    return len(batch[1])


def is_replayed(batch: Batch) -> bool:
    """The replay's targets are probabilities."""
    return batch[1].is_floating_point()


def micro_batches(batch: Batch, rows: int | None) -> Iterator[Batch]:
    """Split ``batch`` into micro-batches of at most ``rows`` rows. With None, yield it whole."""
    if rows is None or rows_in(batch) <= rows:
        yield batch
        return
    for start in range(0, rows_in(batch), rows):
        yield tree_map_only(Tensor, itemgetter(slice(start, start + rows)), batch)


def completed(batch: Batch, model: Any, device: torch.device, context: int = 0) -> Batch:
    """Return ``batch`` on ``device``, with everything for which a pass of ``model`` would have to wait for the host.

    Given the ``context``, its tensors have one of a few fixed shapes, and a pass depends on nothing else.
    """
    inputs, targets = batch
    if isinstance(inputs, PackedInputs):
        if context and is_replayed(batch):
            inputs, targets = _lengthened(inputs, targets, context)
        multiple = -(-inputs.tokens.numel() // LOGIT_COUNTS) if context else shape_multiple(device)
        indices, targets = _with_targets(targets, multiple)
        if inputs.positions is not None:
            window = sliding_window_of(model)
            inputs = inputs._replace(
                bounds=Bounds.of(inputs.positions, is_fixed=bool(context), window=window)
            )
        inputs = inputs._replace(logit_indices=indices, rows=looked_up(model, inputs.tokens))
    result: Batch = tree_map_only(Tensor, lambda each: uploaded(each, device), (inputs, targets))
    return result


def _lengthened(inputs: PackedInputs, targets_BTK: Tensor, context: int) -> tuple[PackedInputs, Tensor]:
    """Append a document without targets."""
    assert inputs.positions is not None
    rows, length = inputs.tokens.shape
    missing = min(-length % -(-context // ROW_LENGTHS), max(0, context - length))
    added = torch.arange(missing).expand(rows, -1)
    ignored = targets_BTK.new_full((rows, missing, targets_BTK.shape[2]), IGNORE_INDEX)
    tokens, positions = torch.cat([inputs.tokens, 0 * added], 1), torch.cat([inputs.positions, added], 1)
    return PackedInputs(tokens, positions), torch.cat([targets_BTK, ignored], 1)


def _with_targets(targets: Tensor, multiple: int) -> tuple[Tensor | None, Tensor]:
    """Return the tokens that need logits, or None for all, and their targets. Ignored ones fill up to ``multiple``."""
    by_token = targets.flatten(0, 1)
    is_ignored = by_token.reshape(len(by_token), -1)[:, 0] == IGNORE_INDEX
    count = len(by_token) - int(is_ignored.sum())
    missing = -count % multiple if count else multiple
    if count + missing >= SPARSE_LOGITS_BELOW * len(by_token) and not targets.is_floating_point():
        return None, targets
    indices = (~is_ignored | (is_ignored.cumsum(0) <= missing)).nonzero()[:, 0]
    return indices, by_token[indices]
