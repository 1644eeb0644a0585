"""A causal language model of transformers learns to tell the next token of a text, of an answer or of a completion.

Owns the task of Hugging Face models, in every mode of training: the model, wholly trained or with adapters, and the way
from documents to its inputs. Losses are per token that is learned. Holds no training state.

Relies on: ``training.tokens.dataset`` for what is held out and for the order of documents,
``training.tokens.tokenization`` for which of their tokens are learned.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor
from torch.func import functional_call

from gossamer.training.data.corpus import DataPlace
from gossamer.training.data.windows import NOT_LEARNED, Batch, drawn_symbol, on_device
from gossamer.training.models.packed_inputs import PackedInputs
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.tuned_model import BaseDtype, TunedModel
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NpzDataSpec
from gossamer.training.tokens.dataset import Packed, TokenData
from gossamer.training.tokens.tokenization import ModelEncoder

EVALUATION_LOGITS = 1 << 25
"""Numbers in the logits of one forward pass of an evaluation: 128 MiB."""

FEW_LEARNED = 0.875
"""Below this share of learned tokens, the others get no logits."""


class LanguageTask(TunedModel):
    """A Hugging Face model, and documents as its tokens."""

    unit = "token"

    def __init__(
        self,
        spec: RunSpec,
        pretrained: Pretrained,
        place: DataPlace,
        *,
        part: tuple[int, int] | None,
        seed: bytes,
        device: torch.device,
        folder: Path | None = None,
        base_dtype: BaseDtype = "fp32",
    ) -> None:
        """``folder`` has the files of weights; without it, what the model's weights are means nothing yet.

        Raises PretrainedError for a model that cannot be used, and DataError where there is too little to learn.
        """
        model = spec.model
        assert isinstance(model, HuggingFaceSpec)
        assert not isinstance(spec.data, NpzDataSpec)
        pretrained.check(parameters=model.parameters, context=model.context)
        self.batch_tokens = spec.train.batch * model.context
        with contextlib.closing(ModelEncoder(pretrained)) as encoder:
            data = TokenData.prepare(
                source_of(spec.data), place, encoder, held_out_bytes=spec.data.held_out_bytes
            )
        super().__init__(
            spec, pretrained, encoder.template, device=device, folder=folder, base_dtype=base_dtype
        )
        self.summary = data.summary
        if self.has_plain_template:
            self.summary += (
                '; the model has no chat template, so messages become "User: ..." and "Assistant: ..."'
            )
        self.held_out_bytes = data.held_out_bytes
        self.held_out_digest = data.held_out_digest
        self._batches = data.batches(part=part, context=model.context, batch=spec.train.batch, seed=seed)
        self._held_out = data.held_out
        self._tokenizer = encoder.tokenizer
        self._seed = spec.seed
        self._device = device

    def batch(self, number: int) -> Batch:
        """Documents in rows, and the token that follows each."""
        return self._tensors(self._batches.at(number))

    def held_out(self, bytes_max: int | None) -> Iterator[Batch]:
        """What is held out, in rows like those of a batch."""
        vocabulary = self._tokenizer.get_vocab_size()
        rows = max(1, EVALUATION_LOGITS // (self.spec.context * vocabulary))
        pieces = self._held_out(context=self.spec.context, rows=rows)
        if bytes_max is not None and bytes_max < self.held_out_bytes:
            pieces = _first(list(pieces), bytes_max / self.held_out_bytes)
        return map(self._tensors, pieces)

    @torch.inference_mode()
    def sample(self, weights: dict[str, Tensor], prompt: bytes, count: int, temperature: float) -> bytes:
        """``count`` bytes that the model writes, or fewer of a model whose tokens mean nothing; the same call gives the
        same bytes. ``temperature`` 0 takes the likeliest token."""
        generator = torch.Generator().manual_seed(self._seed)
        text = prompt.decode(errors="replace") or "\n"
        # A tokenizer may drop a lone line break; something has to come first.
        tokens = self._tokenizer.encode(text, add_special_tokens=False).ids or [0]
        begun = len(self._text(tokens))
        for _ in range(count):
            window_BT = torch.tensor([tokens[-self.spec.context :]], device=self._device)
            last = torch.tensor([window_BT.shape[1] - 1], device=self._device)
            logits_1V = functional_call(self.model, weights, (PackedInputs(window_BT, places=last),))
            tokens.append(drawn_symbol(logits_1V[0].float().cpu(), temperature, generator))
            if len(self._text(tokens)) >= begun + count:
                break
        return self._text(tokens)[begun:][:count]

    def _text(self, tokens: list[int]) -> bytes:
        text: str = self._tokenizer.decode(tokens, skip_special_tokens=False)
        return text.encode()

    def _tensors(self, packed: Packed) -> Batch:
        learned = packed.targets != NOT_LEARNED
        targets, places = packed.targets, None
        if learned.mean() < FEW_LEARNED:
            targets = targets[learned]
            places = on_device(learned.ravel().nonzero()[0], self._device)
        tokens, positions = (on_device(part, self._device).long() for part in packed[:2])
        return PackedInputs(tokens, positions, places), on_device(targets, self._device)


def source_of(data: Any) -> Literal["stdlib", "text", "jsonl"]:
    """What the section ``data`` of a spec calls its source."""
    source: Literal["stdlib", "text", "jsonl"] = data.__struct_config__.tag
    return source


def _first(pieces: list[Packed], share: float) -> Iterator[Packed]:
    """About ``share`` of the rows of ``pieces``, one at least."""
    left = max(1, round(share * sum(len(piece.tokens) for piece in pieces)))
    for piece in pieces:
        if left <= 0:
            return
        yield Packed(piece.tokens[:left], piece.positions[:left], piece.targets[:left])
        left -= len(piece.tokens)
