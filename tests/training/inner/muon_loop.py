"""A plain pretraining loop with transformers, ``torch.optim.Muon`` and AdamW, configured like a run spec."""

from pathlib import Path
from typing import Any

import torch
import transformers

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.optimizers import learning_rate
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import MuonSpec


class MuonLoop:
    def __init__(self, spec: RunSpec, base: Path) -> None:
        assert isinstance(spec.optimizer, MuonSpec)
        self._settings = settings = spec.optimizer
        self.model: Any = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32).train()
        ends = self.model.get_input_embeddings(), self.model.get_output_embeddings()
        tables = dict.fromkeys(layer.weight for layer in ends)
        hidden = [each for each in self.model.parameters() if each not in tables]
        muon = torch.optim.Muon(
            [each for each in hidden if each.dim() == 2],
            lr=settings.learning_rate,
            momentum=settings.momentum,
            weight_decay=settings.weight_decay,
        )
        adamw = torch.optim.AdamW(
            [
                {"params": list(tables)},
                {"params": [each for each in hidden if each.dim() < 2], "weight_decay": 0},
            ],
            lr=settings.adamw_learning_rate,
            betas=(settings.beta1, settings.beta2),
            weight_decay=settings.weight_decay,
            fused=True,
        )
        self._schedulers = [
            torch.optim.lr_scheduler.LambdaLR(
                each, lambda step: learning_rate(settings, spec.train.steps, step) / settings.learning_rate
            )
            for each in (muon, adamw)
        ]

    def backward(self, batch: Batch, step_targets: int) -> float:
        """Accumulate the gradient of one batch, and return its part of the step's mean loss."""
        inputs, targets = batch
        outputs = self.model(
            input_ids=inputs.tokens,
            position_ids=inputs.positions,
            labels=targets,
            shift_labels=targets,
            use_cache=False,
        )
        loss = outputs.loss * count_targets(batch) / step_targets
        loss.backward()
        return float(loss.detach())

    def update(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), self._settings.clip_norm)
        for scheduler in self._schedulers:
            scheduler.optimizer.step()
            scheduler.step()
        self.model.zero_grad()

    def take_step(self, batches: list[Batch]) -> float:
        step_targets = sum(map(count_targets, batches))
        loss = sum(self.backward(batch, step_targets) for batch in batches)
        self.update()
        return loss


def count_targets(batch: Batch) -> int:
    return int((batch[1] != IGNORE_INDEX).sum())
