"""A multi-layer perceptron. Shape suffixes: B examples, D features."""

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
        # Variance 2 / (fan_in + fan_out) (Glorot and Bengio 2010). Bit-identical on every CPU, as in ``GPT``.
        with torch.no_grad():
            for linear in linears:
                uniform = torch.rand(linear.weight.shape, generator=generator)
                bound = math.sqrt(6 / sum(linear.weight.shape))
                linear.weight.copy_(uniform.sub_(0.5).mul_(2 * bound))
                linear.bias.zero_()

    def forward(self, x_BD: Tensor) -> Tensor:
        *hidden, last = self.blocks
        for block in hidden:
            x_BD = self.activation(block(x_BD))
        logits: Tensor = last(x_BD)
        return logits
