"""Rebuilds the values that a model's trained parameters had before training, so that no copy needs to be kept."""

import torch
from torch import Tensor

from gossamer.training.inner.tasks import Task, init_generator
from gossamer.training.models.adapters import lora
from gossamer.training.models.builtin.registry import builtin_model
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec


def trained_shapes(task: Task | TunedModel) -> dict[str, torch.Size]:
    """Call this while the model is idle, because an evaluation temporarily replaces its parameters."""
    return {name: each.shape for name, each in task.model.named_parameters() if each.requires_grad}


def untrained_weights(
    spec: RunSpec, task: Task | TunedModel | None, shapes: dict[str, torch.Size], peer: str
) -> dict[str, Tensor]:
    """Return the initial values on the CPU, ignoring ``spec.start``. A built-in model needs no ``task``.

    Raises PretrainedError.
    """
    if isinstance(spec.model, GptSpec | MlpSpec):
        built = builtin_model(spec.model, init_generator(spec, peer))
        return {name: parameter.detach() for name, parameter in built.named_parameters()}
    assert isinstance(task, TunedModel)
    assert task.folder is not None
    if spec.lora:
        return {name: _untrained_adapter(spec.seed, name, shape) for name, shape in shapes.items()}
    files = task.pretrained.weights_in(task.folder)
    base = pretrained_weights.load(task.pretrained.config, files, dtype=torch.float32)
    return {name: base.get_parameter(name).detach() for name in shapes}


def _untrained_adapter(seed: int, name: str, shape: torch.Size) -> Tensor:
    layer, is_a, _ = name.partition(".lora_A.")
    return lora.initial_a(seed, layer, shape) if is_a else torch.zeros(shape)
