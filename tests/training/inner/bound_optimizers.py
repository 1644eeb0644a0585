"""An optimizer that is bound to a small model, and gradients for it."""

import torch
from torch import Tensor

from gossamer.training.inner.optimizers import (
    Optimizer,
    build_optimizer,
)
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.builtin.mlp import MLP
from gossamer.training.spec.models import MlpSpec
from gossamer.training.spec.sections import OptimizerSpec


class Bound:
    """An MLP and its optimizer, with parameters and gradients as views of flat vectors."""

    def __init__(self, spec: OptimizerSpec) -> None:
        self.model = MLP(MlpSpec(inputs=4, hidden=(5,), classes=3), torch.Generator().manual_seed(0))
        self.layout = ParameterLayout.of(self.model, 2)
        self.live = torch.zeros(self.layout.total)
        self.gradient = torch.zeros(self.layout.total)
        live, gradient = self.layout.views(self.live), self.layout.views(self.gradient)
        for name, parameter in self.model.named_parameters():
            live[name].copy_(parameter.detach())
            parameter.data, parameter.grad = live[name], gradient[name]
        self.optimizer: Optimizer = build_optimizer(spec, self.layout, self.live, self.gradient)

    def expected(
        self, torch_optimizer: type[torch.optim.Optimizer], **options: float
    ) -> tuple[Tensor, torch.optim.Optimizer]:
        """Return a copy of the weights as one parameter, and a torch optimizer for it."""
        parameter = self.live.clone().requires_grad_()
        parameter.grad = self.gradient
        return parameter, torch_optimizer([parameter], **options)


def gradients(total: int, count: int = 30) -> list[Tensor]:
    generator = torch.Generator().manual_seed(1)
    return [torch.randn(total, generator=generator) for _ in range(count)]
