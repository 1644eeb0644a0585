"""Maps the sections of a run spec to the built-in models."""

import torch
from torch import nn

from gossamer.training.models.builtin.gpt import GPT
from gossamer.training.models.builtin.mlp import MLP
from gossamer.training.spec.models import GptSpec, MlpSpec


def builtin_model(spec: GptSpec | MlpSpec, generator: torch.Generator) -> nn.Module:
    """``generator``, a CPU generator, determines the initial weights."""
    if isinstance(spec, MlpSpec):
        return MLP(spec, generator)
    return GPT(spec, generator)
