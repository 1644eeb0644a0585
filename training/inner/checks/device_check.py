"""Compares a GPU's embedding lookups and optimizer steps with the CPU's before the first step.

A fault in either leaves the loss plausible and the update finite, so nothing later would notice it.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.devices.agreement import sample, wrong_results
from gossamer.training.inner.optimizers import build_optimizer
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.sections import OptimizerSpec

LAST_ROWS = 8
STEPS, RANK, WIDTH = 4, 8, 64
DOMINANCE = 3.0
"""Real gradients have dominant directions. Without one, whitening would change little."""
UPDATE_TOLERANCE = 0.15
"""This allows for Muon's iteration in bf16."""


@torch.no_grad()
def check_embeddings(model: nn.Module) -> None:
    """Raise DeviceError unless the last rows can be looked up. A 32-bit offset overflows there first."""
    for each in model.modules():
        if (
            not isinstance(each, nn.Embedding)
            or each.weight.device.type in ("cpu", "meta")
            or not each.weight.is_contiguous()
        ):
            continue  # A placeholder is not contiguous.
        weight, first = each.weight, max(0, len(each.weight) - LAST_ROWS)
        rows = F.embedding(torch.arange(first, len(weight), device=weight.device), weight)
        if not torch.allclose(rows.cpu(), weight[first:].cpu(), equal_nan=True):
            how = f"the last of {len(weight):,} rows differ from the stored ones"
            raise wrong_results(weight.device, "embeddings", how)


def check_optimizer(spec: OptimizerSpec, device: torch.device) -> None:
    """Raise DeviceError unless a few steps change two small adapter matrices as they do on the CPU."""
    with torch.device("meta"):
        model = nn.ModuleDict({"lora_A": nn.Linear(WIDTH, RANK), "lora_B": nn.Linear(RANK, WIDTH)})
    layout = ParameterLayout.of(model, 1)
    try:
        actual, expected = (_updates(spec, layout, each) for each in (device, torch.device("cpu")))
    except torch.linalg.LinAlgError as error:  # type: ignore[attr-defined]
        raise wrong_results(device, "optimizer steps", "their state is not finite") from error
    for name, update in expected.items():
        difference = float((actual[name] - update).norm() / update.norm().clamp(min=1e-30))
        if not difference <= UPDATE_TOLERANCE:
            raise wrong_results(device, "optimizer steps", f"they differ from the CPU's by {difference:.0%}")


def _updates(spec: OptimizerSpec, layout: ParameterLayout, device: torch.device) -> dict[str, Tensor]:
    live, gradient = (torch.zeros(layout.total, device=device) for _ in range(2))
    optimizer = build_optimizer(spec, layout, live, gradient)
    for step in range(STEPS):
        values = sample(layout.total, seed=step)
        views = layout.views(values)
        for matrix_RW in (views["lora_A.weight"], views["lora_B.weight"].T):
            matrix_RW += DOMINANCE * matrix_RW[:, :1] * sample(WIDTH, seed=STEPS).sign()
        gradient.copy_(values)
        optimizer.take_step(spec.learning_rate)
    return layout.views(live.cpu())
