"""Held-out loss and accuracy, computed the same way in every training mode."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.func import functional_call
from torch.nn import functional as F

from gossamer.training.data.windows import IGNORE_INDEX
from gossamer.training.inner.tasks import Task


@torch.inference_mode()
def held_out_loss(task: Task, weights: dict[str, Tensor], bytes_max: int | None) -> float:
    """Return the mean fp32 cross-entropy per target over the held-out data, or about ``bytes_max`` of it."""
    total, count = 0.0, 0
    for inputs, targets in task.held_out(bytes_max):
        logits = functional_call(task.model, weights, (inputs,))
        total += F.cross_entropy(
            logits.flatten(0, -2).float(), targets.flatten(), ignore_index=IGNORE_INDEX, reduction="sum"
        ).item()
        count += int((targets != IGNORE_INDEX).sum())
    return total / count


@torch.inference_mode()
def held_out_accuracy(task: Task, weights: dict[str, Tensor]) -> float:
    correct, count = 0, 0
    for inputs, targets in task.held_out(None):
        logits = functional_call(task.model, weights, (inputs,))
        correct += int((logits.argmax(-1) == targets).sum())
        count += int((targets != IGNORE_INDEX).sum())
    return correct / count
