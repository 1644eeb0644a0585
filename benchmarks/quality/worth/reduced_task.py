"""Gossamer's fine-tuning task, made cheap enough for hundreds of runs on a CPU.

The output layer covers only the most frequent tokens, and other targets are not scored. With all 50,304 tokens, that
layer would be most of a step. In full fine-tuning, only these tokens' embeddings are trained. All methods share this.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.tokens.dataset import PackedSequences


class ReducedTask(LanguageTask):
    """A language task that predicts only the token ids in ``vocabulary``."""

    def __init__(self, *args: Any, vocabulary: Tensor, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        embedding, head = self.model.get_input_embeddings(), self.model.get_output_embeddings()
        rank_of = torch.full((embedding.num_embeddings,), IGNORE_INDEX)
        rank_of[vocabulary] = torch.arange(len(vocabulary))
        self._rank_of = rank_of.numpy()
        head.weight = nn.Parameter(head.weight.detach()[vocabulary], head.weight.requires_grad)
        if embedding.weight.requires_grad:
            self.model.set_input_embeddings(_PartlyTrainedEmbedding(embedding.weight, vocabulary, rank_of))

    def as_batch(self, packed: PackedSequences) -> Batch:
        ranks = self._rank_of[np.maximum(packed.targets, 0)]
        targets = np.where(packed.targets == IGNORE_INDEX, IGNORE_INDEX, ranks)
        return super().as_batch(packed._replace(targets=targets))


class _PartlyTrainedEmbedding(nn.Module):
    def __init__(self, table: Tensor, vocabulary: Tensor, rank_of: Tensor) -> None:
        super().__init__()
        self._frozen = table.detach()
        self._rank_of = rank_of
        self.weight = nn.Parameter(self._frozen[vocabulary])

    def forward(self, tokens: Tensor) -> Tensor:
        ranks = self._rank_of[tokens]
        trained = F.embedding(ranks.clamp(min=0), self.weight)
        return torch.where(ranks[..., None] >= 0, trained, self._frozen[tokens])
