"""A multi-layer perceptron with ReLU or tanh activations.

Shape suffixes: B examples, D features, C classes.
"""

from __future__ import annotations

import itertools
import math

import torch
from torch import Tensor, nn

from gossamer.training.spec.models import MlpSpec


class MLP(nn.Module):
    """``generator``, a CPU generator, determines the initial weights."""

    def __init__(self, spec: MlpSpec, generator: torch.Generator) -> None:
        super().__init__()
        self.activation = torch.relu if spec.activation == "relu" else torch.tanh
        linears = [nn.Linear(fan_in, fan_out) for fan_in, fan_out in itertools.pairwise(spec.widths)]
        self.blocks = nn.ModuleList(linears)
        self._initialise(linears, generator)

    def forward(self, x_BD: Tensor) -> Tensor:
        """Return class logits (B, C) for fp32 examples."""
        *hidden, last = self.blocks
        for block in hidden:
            x_BD = self.activation(block(x_BD))
        out: Tensor = last(x_BD)
        return out

    @torch.no_grad()
    def _initialise(self, linears: list[nn.Linear], generator: torch.Generator) -> None:
        """Draw uniform weights with variance 2 / (fan_in + fan_out) (Glorot and Bengio 2010), and zero the biases.

        They are bit-identical on every CPU; see ``GPT._initialise``.
        """
        for linear in linears:
            uniform = torch.rand(linear.weight.shape, generator=generator)
            bound = math.sqrt(6 / sum(linear.weight.shape))
            linear.weight.copy_(uniform.sub_(0.5).mul_(2 * bound))
            linear.bias.zero_()
