"""Lets a model continue a text, one symbol at a time, without a chat template or stop tokens."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.training.data.batches.windows import sample_symbol


class Continuer(NamedTuple):
    next_logits: Callable[[list[int]], Tensor]
    context: int
    seed: int

    def bytes_after(self, prompt: bytes, count: int, temperature: float) -> bytes:
        """Generate ``count`` bytes with a byte-level model."""
        return self._generate([*(prompt or b"\n")], bytes, count, temperature)

    def text_after(
        self, prompt: str, count: int, temperature: float, tokenizer: Any, start: list[int]
    ) -> bytes:
        """Generate ``count`` bytes, or fewer if the tokens decode to nothing. A text begins with ``start``."""
        # A tokenizer may drop a lone newline, but the model needs at least one token.
        tokens = start + tokenizer.encode(prompt or "\n", add_special_tokens=False).ids or [0]
        return self._generate(
            tokens, lambda ids: tokenizer.decode(ids, skip_special_tokens=False).encode(), count, temperature
        )

    @torch.inference_mode()
    def _generate(
        self, symbols: list[int], decode: Callable[[list[int]], bytes], count: int, temperature: float
    ) -> bytes:
        generator, prompt_bytes = torch.Generator().manual_seed(self.seed), len(decode(symbols))
        for _ in range(count):
            logits_V = self.next_logits(symbols[-self.context :])
            symbols.append(sample_symbol(logits_V.float().cpu(), temperature, generator))
            if len(decode(symbols)) >= prompt_bytes + count:
                break
        return decode(symbols)[prompt_bytes:][:count]
