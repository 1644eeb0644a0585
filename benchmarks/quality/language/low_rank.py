"""The alternative to trained rows: low-rank adapters on the whole embeddings and output head."""

from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.models.adapters import token_deltas
from gossamer.training.models.adapters.lora import initial_a


class _LowRankDeltas(nn.Module):
    """Stands in for ``TokenDeltas``. The optimizer recognizes its matrices by their names."""

    def __init__(self, vocabulary: int, width: int, rank: int, name: str) -> None:
        super().__init__()
        self.index = self.slots = torch.arange(vocabulary)
        self.lora_A = nn.Linear(width, rank, bias=False)
        self.lora_B = nn.Linear(rank, vocabulary, bias=False)
        self.lora_A.weight.data = initial_a(0, name, self.lora_A.weight.shape)
        self.lora_B.weight.data.zero_()

    @property
    def weight(self) -> Tensor:
        return self.lora_B.weight @ self.lora_A.weight


def replace_rows(model: Any, rank: int) -> None:
    """Give a model that has trained rows low-rank deltas instead. A tied head shares them."""
    embeddings, head = model.get_input_embeddings(), model.get_output_embeddings()
    is_tied = len(token_deltas.trained_rows(model)) == 1
    vocabulary, width = embeddings.weight.shape
    embeddings.token_deltas = _LowRankDeltas(vocabulary, width, rank, "embeddings")
    head.token_deltas = (
        embeddings.token_deltas if is_tied else _LowRankDeltas(vocabulary, width, rank, "head")
    )
