"""Chooses the next token from a model's logits."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.training.data.batches.windows import sample_symbol

CANDIDATES_MAX = 256
"""In a batch, only this many logits of each sequence leave the device."""


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sampling parameters, which mean the same as in transformers."""

    temperature: float = 0.7
    top_k: int = 40
    """Zero keeps all tokens."""
    top_p: float = 0.9
    repetition_penalty: float = 1.0

    @classmethod
    def recommended(cls, generation_config: Mapping[str, Any]) -> Sampling:
        """Return the parameters of a model's generation config, with defaults for missing or invalid ones."""
        default = cls()

        def read(key: str, low: float, high: float) -> float:
            value = generation_config.get(key)
            is_valid = isinstance(value, int | float) and low <= value <= high
            return float(value if is_valid else getattr(default, key))  # type: ignore[arg-type]

        return cls(
            temperature=read("temperature", 0, 10),
            top_k=int(read("top_k", 0, 1 << 30)),
            top_p=read("top_p", 1e-6, 1),
            repetition_penalty=read("repetition_penalty", 0.1, 10),
        )

    def choose_each(self, logits_BV: Tensor, generator: torch.Generator) -> list[int]:
        """Return the next token of each sequence, without a repetition penalty. Raises as ``choose`` does."""
        logits_BK, tokens_BK = (
            each.cpu() for each in logits_BV.topk(min(CANDIDATES_MAX, logits_BV.shape[1]))
        )
        plain = replace(self, repetition_penalty=1.0)
        return [
            int(tokens_K[plain.choose(logits_K, (), generator)])
            for logits_K, tokens_K in zip(logits_BK, tokens_BK, strict=True)
        ]

    def choose(self, logits_V: Tensor, previous: Sequence[int], generator: torch.Generator) -> int:
        """Return the token to follow ``previous``. Raises GossamerError if the logits are not finite."""
        logits_V = logits_V.to(torch.float64, copy=True)
        if not logits_V.max().isfinite():
            raise GossamerError(
                "the model's output is not a number",
                why="its training has diverged, or its weights overflow on this device",
                fix=[
                    "try an earlier merge: gossamer chat --which best",
                    "or train with a lower learning rate",
                ],
            )
        if self.repetition_penalty != 1:
            seen = torch.tensor(previous)
            scores, penalty = logits_V[seen], self.repetition_penalty
            logits_V[seen] = torch.where(scores < 0, scores * penalty, scores / penalty)
        if self.temperature == 0:
            return int(logits_V.argmax())
        logits_K, tokens_K = logits_V.topk(min(self.top_k or len(logits_V), len(logits_V)))
        logits_K = (logits_K - logits_K[0]) / self.temperature
        probabilities_K = logits_K.softmax(0)
        kept = int((probabilities_K.cumsum(0) - probabilities_K < self.top_p).sum())
        return int(tokens_K[sample_symbol(logits_K[:kept], 1.0, generator)])
