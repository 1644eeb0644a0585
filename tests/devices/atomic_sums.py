"""Imitates the atomic sums in a GPU's backward pass of attention, whose order changes from pass to pass."""

import torch

from gossamer.training.models.forward import packed_attention

ERROR = 2.0**-12
"""A sum's relative error. It is far above fp32's, so that even a tiny model gets some other roundings."""


class _Summed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values):
        return values.view_as(values)

    @staticmethod
    def backward(ctx, gradient):
        exact, error = gradient.float(), ERROR * torch.randn_like(gradient, dtype=torch.float32)
        # A sum lies anywhere between two values of a short dtype, so some round the other way.
        step = torch.finfo(gradient.dtype).eps
        moved = torch.where(step * torch.rand_like(exact) < error.abs(), step * error.sign(), error)
        return (exact * (1 + moved)).to(gradient.dtype)


def add_noise(monkeypatch):
    def through(kernel, tensors, documents, dtype, scale, original=packed_attention._through):
        return original(kernel, [_Summed.apply(each.to(dtype)) for each in tensors], documents, dtype, scale)

    monkeypatch.setattr(packed_attention, "_through", through)
