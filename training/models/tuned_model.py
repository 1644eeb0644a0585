"""A Hugging Face model prepared for full fine-tuning or for LoRA, independent of any data."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal, TypeAlias

import torch
from msgspec import UNSET

from gossamer.training.models import lora, pretrained_weights
from gossamer.training.models.chat_templates import ChatTemplate
from gossamer.training.models.packed_inputs import take_packed_inputs
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec

BaseDtype: TypeAlias = Literal["fp32", "bf16", "fp16", "nf4"]
"""The dtype of the frozen base model under adapters."""


class TunedModel:
    def __init__(
        self,
        spec: RunSpec,
        pretrained: Pretrained,
        template: ChatTemplate,
        *,
        device: torch.device,
        folder: Path | None = None,
        base_dtype: BaseDtype = "fp32",
    ) -> None:
        """Load the weights from ``folder``; without one, the caller must write them. Raises PretrainedError."""
        assert isinstance(spec.model, HuggingFaceSpec)
        self.spec = spec.model
        self.pretrained = pretrained
        self.folder = folder
        self.has_plain_template = isinstance(spec.data, JsonlDataSpec) and not template.is_own
        self.chats = template.is_own or self.has_plain_template
        """True if the model has a chat template, its own or the fallback."""
        self.model = self._build(spec.seed, device, base_dtype)

    def _build(self, seed: int, device: torch.device, base_dtype: BaseDtype) -> Any:
        if self.folder is None:
            return self.pretrained.build_model().to(device)
        storage = "fp32" if self.spec.lora is UNSET else base_dtype
        model = pretrained_weights.load(
            self.pretrained.config,
            self.pretrained.weights_in(self.folder),
            dtype={"fp32": torch.float32, "fp16": torch.float16}.get(storage, torch.bfloat16),
            device=device,
            quantised=storage == "nf4",
        )
        if self.spec.lora is not UNSET:
            lora.add_adapters(model, self.spec.lora, seed=seed)
        take_packed_inputs(model)
        return model
