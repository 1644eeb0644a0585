"""Optimizers that keep copies of the weights."""

import torch
from torch.optim import Optimizer


class MasterSGD(Optimizer):
    """Keeps fp32 master weights in its state."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, {"lr": lr})

    def master_of(self, parameter):
        return self.state[parameter].setdefault("master", parameter.float().clone())

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.copy_(self.master_of(parameter).add_(parameter.grad, alpha=-group["lr"]))


class HiddenMasterSGD(MasterSGD):
    """Keeps them in an attribute, from the moment that it is created."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, lr)
        self.masters = {each: each.detach().float().clone() for each in self.param_groups[0]["params"]}

    def master_of(self, parameter):
        return self.masters[parameter]


class DualAveraging(Optimizer):
    """Moves towards the starting point minus the sum of the gradients, as MADGRAD does."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                state = self.state[parameter]
                start = state.setdefault("x0", parameter.flatten().clone()).view_as(parameter)
                total = state.setdefault("sum", torch.zeros_like(parameter)).add_(parameter.grad)
                parameter.lerp_(start - group["lr"] * total, 0.1)
