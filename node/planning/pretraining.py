"""Chooses the length of a pretraining run, and fits its adapters, its steps and its optimizer to that length."""

import math
from dataclasses import replace

from msgspec import structs

from gossamer.node.base.execution_plan import memory_hardship
from gossamer.node.home.config import SMALL_DATA_EPOCHS, NodeConfig
from gossamer.node.planning.length import Length
from gossamer.node.planning.request import LengthRequest
from gossamer.node.planning.teaching.token_counts import TokenCounts
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.adapters import token_deltas
from gossamer.training.models.huggingface import ModelInfo
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.adapter_pretraining import RANKS, AdapterPretraining
from gossamer.training.spec.models import LoraSpec
from gossamer.training.spec.pretraining import Pretraining
from gossamer.training.spec.run_spec import RunSpec

type PretrainingRules = Pretraining | AdapterPretraining

SMALL_TEXT_EPOCHS, SMALL_TEXT_TOKENS = 2, 10**6
PATIENCE_EPOCHS = 0.1
"""A rise of the held-out loss ends a run if it lasts this long, and longer than the warm-up can explain."""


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


def fit_pretraining(
    rules: PretrainingRules, asked: LengthRequest, length: Length, *, text_tokens: float = math.inf
) -> Length:
    """``length`` has what was ``asked`` for. With a given number of steps, they have their default size.

    ``text_tokens`` stands in for an epoch that could not be measured.
    """
    usual = default_tokens(length.spec, length.epoch_tokens or text_tokens, rules.usual_tokens)
    tokens = length.tokens if asked.epochs or asked.time_s else usual
    sized = replace(length, spec=rules.sized(length.spec, tokens))
    if asked.steps:
        return sized.with_steps(asked.steps)
    if asked.time_s or not length.epoch_tokens:
        return sized.with_steps(math.ceil(tokens / (sized.members * sized.spec.step_tokens)))
    if asked.epochs:
        return sized.with_epochs(asked.epochs)
    return with_default_length(sized, tokens)


def default_tokens(spec: RunSpec, epoch_tokens: float, usual_tokens: int) -> float:
    return min(usual_tokens, _useful_epochs(spec, epoch_tokens) * epoch_tokens)


def _useful_epochs(spec: RunSpec, epoch_tokens: float) -> float:
    """A pretrained model memorizes a small text sooner than a large one, so ten times the text adds an epoch."""
    epochs = SMALL_TEXT_EPOCHS + max(0.0, math.log10(epoch_tokens / SMALL_TEXT_TOKENS))
    return SMALL_DATA_EPOCHS if spec.is_from_scratch else _rounded(min(epochs, SMALL_DATA_EPOCHS))


def _rounded(epochs: float) -> float:
    return float(f"{epochs:.3g}")


def with_default_length(length: Length, tokens: float) -> Length:
    """A pretrained model that repeats its text does so only as long as the held-out loss falls."""
    assert length.epoch_tokens
    epochs, useful = _rounded(tokens / length.epoch_tokens), _useful_epochs(length.spec, length.epoch_tokens)
    length = length.with_epochs(epochs).with_extra_reading(useful)
    spec = length.spec
    if epochs <= 1 or spec.is_from_scratch or spec.train.patience or not length.held_out_bytes:
        return length
    patience = max(length.steps_for_epochs(PATIENCE_EPOCHS), 2 * spec.optimizer.warmup_steps)
    return replace(length, spec=structs.replace(spec, train=structs.replace(spec.train, patience=patience)))
