"""A plain PyTorch loop as a member of a swarm. It learns to classify points, and downloads nothing.

GOSSAMER_WAIT_FOR=2 python examples/own_loop.py                           # start a run and print its invite
GOSSAMER_HOME=second python examples/own_loop.py 'gossamer:join/1/...'    # join it, here or on another machine
"""

import sys

import torch
from torch import nn

import gossamer

STEPS = 500


def examples(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return random points, labelled with their largest coordinate."""
    points = torch.randn(count, 8)
    return points, points.argmax(dim=1)


torch.manual_seed(0)
held_out_points, held_out_labels = examples(2000)
model = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)

where = sys.argv[1] if len(sys.argv) > 1 else "points"
with gossamer.Swarm(where, model, optimizer, scheduler=scheduler) as swarm:
    torch.manual_seed(swarm.seed)  # Each member draws its own batches.
    for _ in range(swarm.step, STEPS):  # A newcomer starts at the swarm's step.
        points, labels = examples(32)
        loss = nn.functional.cross_entropy(model(points), labels)
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        swarm.log(loss=loss)

accuracy = (model(held_out_points).argmax(dim=1) == held_out_labels).float().mean()
print(f"held-out accuracy: {accuracy:.3f}")
