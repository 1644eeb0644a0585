"""A one-byte learner with a tiny model and random data, for testing which probes get applied.

Directions, encoding, state and checkpoints are the real ones (``training.one_byte.learner``), so state hashes
mean the same as in production.
"""

from collections.abc import Iterator

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn

from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.splits.overlap import NO_OVERLAP
from gossamer.training.one_byte.learner import OneByteLearner
from gossamer.training.spec.run_spec import RunSpec

PARAMETERS = 96
_FEATURES = np.arange(256, dtype=np.float32) / 64 - 2
_LABELS = torch.tensor([0]), torch.tensor([1])


class _LinearClassifier(nn.Module):
    """A linear two-class model, the smallest one that has a loss."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.linspace(-1.0, 1.0, PARAMETERS).view(2, PARAMETERS // 2))

    def forward(self, x_BD: Tensor) -> Tensor:
        out: Tensor = x_BD @ self.weight.T
        return out


class SyntheticTask:
    """A task with random examples and labels. There is nothing to learn, but every probe measures a slope."""

    device = torch.device("cpu")
    unit = "example"
    batch_tokens = 1
    summary = ""
    held_out_bytes = 4 * PARAMETERS // 2
    held_out_digest = bytes(32)
    overlap = NO_OVERLAP

    def __init__(self, peer: str) -> None:
        self.model: nn.Module = _LinearClassifier()
        self._peer = peer

    def batch(self, number: int) -> Batch:
        """Return one example, derived from the peer ID and the batch number."""
        random_bytes = blake3(f"{self._peer}/{number}".encode()).digest(length=PARAMETERS // 2 + 1)
        x_BD = torch.from_numpy(_FEATURES[None, np.frombuffer(random_bytes, np.uint8, offset=1)])
        return x_BD, _LABELS[random_bytes[0] % 2]

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        """Yield one example, which is the same on every node."""
        yield torch.ones(1, PARAMETERS // 2), torch.tensor([0])


def synthetic_learner(spec: RunSpec, run: bytes, peer: str) -> OneByteLearner:
    task = SyntheticTask(peer)
    base = {name: parameter.detach().clone() for name, parameter in task.model.named_parameters()}
    return OneByteLearner(spec, task, run=run, base=base)
