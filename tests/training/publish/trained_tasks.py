"""A task with trained weights to export."""

from pathlib import Path

import torch

from gossamer.training.inner.language_task import LanguageTask
from tests.training.inner.language_tasks import merging_task

LORA = "[model.lora]\nrank = 4\n"


def trained_task(directory: Path, data: Path, lora: str) -> tuple[LanguageTask, dict[str, torch.Tensor]]:
    """Return a task and weights that differ from its base model's."""
    task = merging_task(directory, data, lora=lora, source="jsonl")
    assert isinstance(task, LanguageTask)
    generator = torch.Generator().manual_seed(0)
    weights = {}
    for name, parameter in task.model.named_parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn(parameter.shape, generator=generator)
            weights[name] = parameter.detach().clone()
    return task, weights
