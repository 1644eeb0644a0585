"""Measures what limits the learning rate of trained rows. Only the base model counts, so all members agree."""

import math
from collections.abc import Sequence

import torch

from gossamer.training.inner.rate_rules import RowScale
from gossamer.training.models.adapters import token_deltas
from gossamer.training.models.forward.packed_inputs import PackedInputs
from gossamer.training.models.tuning.tuned_model import TunedModel

SAMPLED_ROWS = 64


def row_scales(task: TunedModel) -> dict[str, RowScale]:
    """Return the scales of ``model.lora.train_rows`` by the name of their deltas. The adapters must be untrained."""
    if not (task.spec.lora and (ids := task.spec.lora.row_ids)):
        return {}
    sample = ids[:: math.ceil(len(ids) / SAMPLED_ROWS)]
    base = task.base_rows()
    head = task.model.get_output_embeddings().token_deltas.weight
    scales = {}
    for path in token_deltas.trained_rows(task.model):
        name = path + token_deltas.SUFFIX
        magnitude = float(base.read(path, sample).double().square().mean().sqrt())
        is_head = task.model.get_parameter(name) is head
        scales[name] = RowScale(magnitude, _head_input_norm(task, sample) if is_head else 0.0)
    return scales


@torch.no_grad()
def _head_input_norm(task: TunedModel, ids: Sequence[int]) -> float:
    """Return 0 if the model overflows, which the trainer then deals with."""
    device = task.model.get_output_embeddings().weight.device
    tokens_1T = torch.tensor([ids[: task.spec.context]], device=device)
    hidden_1TD = task.model(PackedInputs(tokens_1T, skips_head=True))
    norm = float(hidden_1TD.float().abs().sum(-1).mean())
    return norm if math.isfinite(norm) else 0.0
