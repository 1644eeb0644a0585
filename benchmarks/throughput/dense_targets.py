"""Converts the trainer's batches for a plain loop."""

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.models.forward.packed_inputs import PackedInputs


def with_dense_targets(batch: Batch) -> Batch:
    """Pad the targets to one per token, as transformers expects."""
    inputs, targets = batch
    if not isinstance(inputs, PackedInputs) or inputs.logit_indices is None:
        return batch
    dense = targets.new_full((inputs.tokens.numel(),), IGNORE_INDEX)
    dense[inputs.logit_indices] = targets
    return inputs._replace(logit_indices=None), dense.view_as(inputs.tokens)
