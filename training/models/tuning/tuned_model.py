"""A Hugging Face model prepared for full fine-tuning or for LoRA, independent of any data."""

from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from msgspec import UNSET

from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora, token_deltas
from gossamer.training.models.definition import towers
from gossamer.training.models.definition.attachments import read_attachments
from gossamer.training.models.description import as_trained, with_untied_head
from gossamer.training.models.forward.packed_inputs import take_packed_inputs
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.loading.embedding_rows import EmbeddingRows
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import RESIDENT_FP32, FrozenBase, load_frozen
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.models.templates.prompt_style import PromptStyle
from gossamer.training.models.tuning.learned_template import chats_after, has_learned_template
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec


class TunedModel:
    def __init__(
        self,
        spec: RunSpec,
        pretrained: Pretrained,
        template: ChatTemplate,
        *,
        device: torch.device,
        folder: Path | None = None,
        frozen: FrozenBase = RESIDENT_FP32,
        has_conversations: bool = False,
        prompt_style: PromptStyle | None = None,
    ) -> None:
        """Load the weights from ``folder``; without one, the caller must write them. Raises PretrainedError.

        On the ``meta`` device no weights are read, which is enough for layouts and exports. ``frozen`` applies only
        to LoRA. ``has_conversations`` says that the data has some, which it can in a run on text too.
        """
        assert isinstance(spec.model, HuggingFaceSpec)
        self.spec = spec.model
        self.pretrained = pretrained
        self.folder = folder
        self.prompt_style = prompt_style
        self.base_precision = frozen.dtype if spec.lora else ""
        self.has_plain_template = has_conversations and not template.is_own
        self._chats = partial(chats_after, spec, pretrained, folder, has_conversations=has_conversations)
        self.model = self._build(spec.seed, device, frozen)

    @property
    def vocabulary(self) -> int:
        return int(self.model.get_input_embeddings().num_embeddings)

    @cached_property
    def base_chats(self) -> bool:
        """True if the base model can chat without any adapters."""
        return has_learned_template(self.pretrained, self.folder)

    @cached_property
    def start_chats(self) -> bool:
        """True if the model can chat with the run's initial adapters."""
        return self._chats(has_conversations=False)

    @cached_property
    def chats(self) -> bool:
        """True if the model has learned a chat template, in this run or before. This may read the base's weights."""
        return self._chats()

    @cached_property
    def described(self) -> Pretrained:
        """The config and the tokenizer for exports and chats. Raises PretrainedError."""
        return as_trained(
            self.pretrained, context=self.spec.context, is_new=bool(self.spec.from_scratch), chats=self.chats
        )

    @cached_property
    def exported(self) -> Pretrained:
        """``described``, for an export of the whole model. This may read the base's weights. Raises PretrainedError."""
        if self.folder is None or not self.base_rows().breaks_tie():
            return self.described
        return with_untied_head(self.described)

    def files(self) -> dict[str, bytes]:
        """Return the trained model's files by name, except its weights. Raises PretrainedError."""
        return ({} if self.folder is None else read_attachments(self.folder)) | self.described.files()

    def base_rows(self) -> EmbeddingRows:
        """Open the base model's embeddings and output head. Raises PretrainedError."""
        assert self.folder is not None
        return EmbeddingRows(self.pretrained.config, self.pretrained.weights_in(self.folder))

    def _build(self, seed: int, device: torch.device, frozen: FrozenBase) -> Any:
        if self.folder is None:
            return self.pretrained.build_model().to(device)
        config = self.pretrained.config
        if device.type == "meta":
            model = huggingface.build(config, device)
        elif self.spec.lora is UNSET:
            files = self.pretrained.weights_in(self.folder)
            model = pretrained_weights.load(config, files, dtype=torch.float32, device=device)
        else:
            files = self.pretrained.weights_in(self.folder)
            model = load_frozen(config, files, frozen, device)
        if self.spec.lora is UNSET:
            towers.freeze_untrained(model, freeze_towers=self.spec.freeze_towers)
        else:
            lora.add_adapters(model, self.spec.lora, seed=seed, freeze_towers=self.spec.freeze_towers)
            if ids := self.pretrained.trained_ids(self.spec.lora):
                token_deltas.add_deltas(model, ids)
        take_packed_inputs(model)
        return model
