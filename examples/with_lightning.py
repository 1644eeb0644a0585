"""A Lightning trainer as a member of a swarm. A small CNN learns to find bars in noisy images; nothing is downloaded.

GOSSAMER_WAIT_FOR=2 python examples/with_lightning.py                         # start a run and print its invite
GOSSAMER_HOME=second python examples/with_lightning.py 'gossamer:join/1/...'  # join it, here or on another machine
"""

import sys

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gossamer.lightning import SwarmCallback

SIZE = 8


def bars(count: int) -> TensorDataset:
    """Return noisy images, each labelled with the row that has a bright bar."""
    images, rows = torch.randn(count, 1, SIZE, SIZE), torch.randint(SIZE, (count,))
    images[torch.arange(count), 0, rows] += 1.5
    return TensorDataset(images, rows)


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(
            nn.Conv2d(1, 8, 3, padding=1),
            nn.BatchNorm2d(8),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(8 * SIZE**2, SIZE),
        )

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        images, rows = batch
        return nn.functional.cross_entropy(self.network(images), rows)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


lightning.seed_everything(0)
loader, held_out = DataLoader(bars(1600), batch_size=32, shuffle=True), bars(1000)
model = Classifier()

where = sys.argv[1] if len(sys.argv) > 1 else "bars"
trainer = lightning.Trainer(max_epochs=3, devices=1, callbacks=[SwarmCallback(where)])
trainer.fit(model, loader)

images, rows = held_out.tensors
accuracy = (model.eval().network(images).argmax(dim=1) == rows).float().mean()
print(f"held-out accuracy: {accuracy:.3f}")
