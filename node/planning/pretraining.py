"""Chooses the length of a pretraining run, and fits its adapters, its steps and its optimizer to that length."""

from __future__ import annotations

import contextlib
import math
from dataclasses import replace
from typing import TypeAlias

from gossamer.node.base.execution_plan import memory_hardship
from gossamer.node.home.config import SMALL_DATA_EPOCHS, NodeConfig
from gossamer.node.planning.epoch import Epoch
from gossamer.node.planning.length import Length
from gossamer.node.planning.plan import TeachingFacts
from gossamer.node.planning.request import LengthRequest
from gossamer.node.planning.token_counts import TokenCounts
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.adapters import token_deltas
from gossamer.training.models.huggingface import ModelInfo
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.adapter_pretraining import RANKS, AdapterPretraining
from gossamer.training.spec.models import LoraSpec
from gossamer.training.spec.pretraining import Pretraining
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.tokens.tokenization import ModelEncoder

PretrainingRules: TypeAlias = Pretraining | AdapterPretraining


def adapter_pretraining(
    model: ModelInfo, counts: TokenCounts, *, for_gpus: bool, rank: int | None = None
) -> AdapterPretraining:
    """Return the rules for teaching ``model`` the text of ``counts``. Raises PretrainedError."""
    has_rows = token_deltas.supports_deltas(model.skeleton)
    rows = token_deltas.trainable_rows(model.skeleton) if has_rows else 0
    return AdapterPretraining(
        width=model.width,
        values_per_rank=model.trained(LoraSpec(rank=1), freeze_towers=True),
        values_per_row=token_deltas.values_per_token(model.skeleton) if has_rows else 0,
        frequent_ids=tuple(token for token in counts.frequent_ids() if token < rows),
        for_gpus=for_gpus,
        rank=rank,
    )


def with_rank_in_memory(
    rules: AdapterPretraining, spec: RunSpec, pretrained: Pretrained, config: NodeConfig
) -> AdapterPretraining:
    """Limit the rank to the highest that this machine holds as easily as the lowest."""

    def hardship(rank: int) -> int:
        sized = replace(rules, rank_max=rank).applied_to(spec)
        work = workload_of(sized, pretrained.config)
        assert work is not None
        return memory_hardship(config, sized, work)

    return replace(rules, rank_max=min(reversed(RANKS), key=hardship))


def teaching_facts(spec: RunSpec, pretrained: Pretrained, counts: TokenCounts) -> TeachingFacts:
    with contextlib.closing(ModelEncoder(pretrained)) as encoder:
        has_chat_template = encoder.template.is_own
    return TeachingFacts(
        bytes_per_token=counts.bytes_per_token,
        row_share=counts.share_of(spec.lora.row_ids if spec.lora else ()),
        has_chat_template=has_chat_template,
    )


def fit_pretraining(rules: PretrainingRules, asked: LengthRequest, length: Length) -> Length:
    """``length`` has what was ``asked`` for. With a given number of steps, they have their default size."""
    tokens = length.tokens if asked.epochs or asked.time_s else _default_tokens(rules, length)
    sized = replace(length, spec=rules.sized(length.spec, tokens))
    if asked.steps:
        return sized.with_steps(asked.steps)
    if asked.time_s or not isinstance(length.epoch, Epoch):
        return sized.with_steps(math.ceil(tokens / (sized.members * sized.spec.step_tokens)))
    return sized.with_epochs(asked.epochs or float(f"{tokens / _epoch_tokens(length):.3g}"))


def _default_tokens(rules: PretrainingRules, length: Length) -> float:
    epochs_max = SMALL_DATA_EPOCHS if length.spec.is_from_scratch else 1.0
    return min(rules.usual_tokens, epochs_max * _epoch_tokens(length))


def _epoch_tokens(length: Length) -> float:
    return length.tokens / length.epochs if length.epochs else math.inf
