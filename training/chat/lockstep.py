"""Generates many texts at once, each by a script of its own.

Every pass feeds one token of each text, which the model has either chosen or been given. The texts thus always have
equal lengths, and need neither padding nor a mask, which some architectures would ignore.

Shape suffixes: B texts, V vocabulary, K draws, T tokens.
"""

from collections.abc import Collection, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from gossamer.training.chat.decoding import BatchDecoder
from gossamer.training.chat.sampling import Sampling

type Script = Generator[list[int], int, Any]
"""Yields tokens to append, and is sent the token that the model would write after them."""

DRAWING_TEMPERATURE_MIN = 0.6
"""Draws have the sampling's temperature, but are not truncated. Greedy ones would not vary."""


def until(given: list[int], ends: Collection[int], tokens_max: int) -> Generator[list[int], int, int | None]:
    """Let the model continue ``given``. Return the token with which it ends, or None if it has not ended."""
    token = yield given
    for _ in range(tokens_max):
        if token in ends:
            return token
        token = yield [token]
    return None


@dataclass(slots=True, eq=False)
class Writing:
    script: Script
    tokens: list[int]
    draws: list[Tensor] = field(default_factory=list)
    """For each token after the shared beginning, independent samples (K,) of the token that follows it."""
    is_complete: bool = False
    result: Any = None
    """What the script returned."""

    def offer(self, token: int) -> None:
        try:
            self.tokens += self.script.send(token)
        except StopIteration as stop:
            self.is_complete, self.result = True, stop.value


class Lockstep:
    def __init__(
        self, model: Any, scripts: Sequence[Script], sampling: Sampling, *, seed: int, draws: int = 0
    ) -> None:
        self.writings = [Writing(script, next(script)) for script in scripts]
        self.shared = min(len(each.tokens) for each in self.writings) - 1
        """This many tokens of each text are given, and are read in one pass without any draws."""
        self._decoder = BatchDecoder(model)
        self._sampling = sampling
        self._generator = torch.Generator().manual_seed(seed)
        self._draws = draws

    def passes(self, length_max: int) -> Iterator[None]:
        """Take one pass per item, until all texts are complete or that long. Raises GossamerError."""
        active, start = self.writings, 0
        for end in range(self.shared + 1, length_max + 1):
            logits_BV = self._decoder.advance([each.tokens[start:end] for each in active])
            chosen = self._sampling.choose_each(logits_BV, self._generator)
            for each, token, draws_K in zip(active, chosen, self._drawn(logits_BV), strict=True):
                each.draws.append(draws_K)
                if len(each.tokens) == end:
                    each.offer(token)
            kept = [row for row, each in enumerate(active) if not each.is_complete]
            if not kept:
                return
            self._decoder.keep(kept)
            active, start = [active[row] for row in kept], end
            yield

    def _drawn(self, logits_BV: Tensor) -> Tensor:
        points_BK = torch.rand(len(logits_BV), self._draws, generator=self._generator)
        if not self._draws:
            return points_BK
        sums_BV = (logits_BV / max(self._sampling.temperature, DRAWING_TEMPERATURE_MIN)).softmax(1).cumsum(1)
        drawn_BK = torch.searchsorted(sums_BV, points_BK.to(sums_BV.device) * sums_BV[:, -1:])
        return drawn_BK.clamp(max=sums_BV.shape[1] - 1).cpu()
