"""Has the built-in trainer compute held-out losses. A node that follows a user's program has no evaluator."""

from collections.abc import Collection
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.node.home.config import MeasuredLoss
from gossamer.node.trainer.builtin_handle import BuiltinHandle, WeightsSource
from gossamer.node.trainer.protocol import ChooseSample, Evaluate, EvaluatePieces, SampleFacts

PIECE_STEPS = 1 / 3
"""The simulator's cost of one piece of the held-out sample, in inner steps: it has no backward pass."""


@dataclass(frozen=True, slots=True)
class Evaluator:
    """``wanted`` selects the models to evaluate. Methods use the live weights if ``values`` is None."""

    trainer: BuiltinHandle
    wanted: Collection[MeasuredLoss]

    @property
    def measures(self) -> Collection[MeasuredLoss]:
        """With differential privacy, a node measures nothing by itself, so no vote or message can depend on a loss."""
        return self.wanted if self.trainer.has_held_out_data and not self.trainer.spec.privacy else ()

    async def loss(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return the loss on all held-out data, or on about ``bytes_max`` of it."""
        trainer, command = self.trainer, Evaluate(values is not None, bytes_max)
        return await trainer.repeated(lambda: trainer.ask(command, float, values), trainer.costs.evaluate_s)

    async def sample(self) -> SampleFacts:
        return await self.trainer.repeated(lambda: self.trainer.ask(ChooseSample(), SampleFacts))

    async def piece_losses(self, pieces: range, values: WeightsSource | None) -> Tensor:
        """Return the loss of each target in ``pieces`` of the sample. No step is taken between them."""
        trainer, command = self.trainer, EvaluatePieces(values is not None, pieces.start, pieces.stop)
        cost_s = len(pieces) * PIECE_STEPS * trainer.costs.step_s
        return torch.tensor(await trainer.repeated(lambda: trainer.ask(command, list[float], values), cost_s))
