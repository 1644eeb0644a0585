"""Fits a run to a Hugging Face model, its data and the hardware. The length is planned afterwards."""

import contextlib
import dataclasses
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import trio

from gossamer.common.errors import GossamerError, UsageError
from gossamer.node.base.base import adapters_in_one_byte_mode, model_from_hub
from gossamer.node.base.execution_plan import plan_for_founder
from gossamer.node.base.inspection import ModelInfo, inspect_model
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.context import ContextPlan, plan_context
from gossamer.node.planning.data_files import (
    DataSummary,
)
from gossamer.node.planning.length import Doing, find_local_model
from gossamer.node.planning.model_sizes import (
    check_not_too_large,
    describe_shape,
    member_needs,
    smaller_model_fixes,
)
from gossamer.node.planning.plan import ModelFacts
from gossamer.node.planning.pretraining import PretrainingRules, adapter_pretraining, with_rank_in_memory
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.step_size import TOKENS_MIN, Sizing, assumed_tokens, measured_tokens
from gossamer.node.planning.teaching.other_models import EXCERPTS, OtherModel, better_models
from gossamer.node.planning.teaching.token_counts import COUNTED_EXCERPTS, TokenCounts
from gossamer.training.data.documents import DataError, RefusedDocument, Text
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.rate_rules import tuning_rate
from gossamer.training.inner.trainer import unused_gpu
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models.description import trained_context
from gossamer.training.models.new_model_check import check_new_model
from gossamer.training.models.pretrained import Pretrained, check_reachable
from gossamer.training.spec import defaults
from gossamer.training.spec.models import PARAMETERS_MAX, HuggingFaceSpec, LoraSpec
from gossamer.training.spec.pretraining import Pretraining, pretraining_context
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.tokens.special_tokens import check_embedded
from gossamer.training.tokens.tokenization import ModelEncoder


@dataclass(frozen=True, slots=True)
class FineTune:
    spec: RunSpec
    model: ModelInfo
    context: ContextPlan
    sizing: Sizing
    pretraining: PretrainingRules | None = None
    counts: TokenCounts | None = None
    """Set if the run continues the pretraining of the model."""

    @property
    def work(self) -> Workload:
        work = workload_of(self.spec, self.model.pretrained.config)
        assert work is not None
        return work

    def better_models(self, data: DataSummary) -> tuple[OtherModel, ...]:
        excerpts, tokenizer = list(data.lengths.excerpts(EXCERPTS)), self.model.pretrained.open_tokenizer()
        return better_models(excerpts, tokenizer, self.model.config_info.parameters)

    def check(self, data: DataSummary | None) -> None:
        """Raise GossamerError if the model cannot be trained on ``data``."""
        if data is not None and self.spec.is_from_scratch and not data.is_plain_text:
            raise DataError(
                f"a model cannot be trained from scratch on {data.amount}",
                why="only the answers would be trained on, and a model first has to learn the language",
                fix=[
                    "name plain text with --data, and fine-tune the result on these",
                    "or leave out --from-scratch",
                ],
            )
        if data is not None:
            _check_readable(data, self.model.pretrained)
        if self.spec.lora and (trained := self.work.trained) > PARAMETERS_MAX:
            raise UsageError(
                f"adapters of rank {self.spec.lora.rank} have {trained:,} values in this model, and the limit is"
                f" {PARAMETERS_MAX:,}: choose a lower --rank"
            )
        check_embedded(self.spec, self.model.pretrained)
        self.context.check()


def inspect_requested_model(request: RunRequest, config: NodeConfig) -> ModelInfo:
    """Raise GossamerError if the model cannot be trained as requested. No weights are downloaded."""
    assert request.model is not None
    folder = Path(request.model).expanduser()
    check_reachable(folder)
    is_path = folder.is_dir() or folder.is_absolute() or request.model.startswith(".")
    model = trio.run(
        partial(inspect_model, from_scratch=request.from_scratch, size=request.size),
        folder if is_path else request.model,
    )
    if request.one_byte and model.adapter_folder:
        raise adapters_in_one_byte_mode(request.model)
    if request.rank and model.adapter_lora:
        raise UsageError(
            f"the adapters in {request.model} have the rank {model.adapter_lora.rank}: leave out --rank,"
            " or start from a whole model: gossamer export --merged --out FOLDER"
        )
    if request.asks_for_all_weights:
        if model.adapter_folder:
            raise UsageError(
                f"{request.model} holds adapters, but --full and --from-scratch need a whole model:"
                " gossamer export --merged --out FOLDER"
            )
        tune = draft_fine_tune(request, model, None, config)
        check_not_too_large(tune.spec, tune.work, config)
        _memory(tune, request, config)
    if request.from_scratch:
        check_new_model(model.pretrained.config)
    return model


def draft_fine_tune(
    request: RunRequest,
    model: ModelInfo,
    data: DataSummary | None,
    config: NodeConfig,
    gpu_tokens: int | None = None,
) -> FineTune:
    """Choose the context and the size of a step. No weights are downloaded. Raises GossamerError."""
    sizing = Sizing.of(request.sized_for, model.config_info.parameters, config)
    if request.from_scratch or (data and data.is_plain_text and not request.one_byte):
        return _draft_pretraining(request, model, data, sizing, config)
    spec_with = partial(_spec, request, model, data, sizing)
    default_context = partial(
        defaults.tuning_context, model.config_info.positions, accelerated=sizing.for_gpus
    )

    usual = spec_with(default_context(short_examples=False), defaults.TOKENS_PER_STEP)
    tokens = defaults.TOKENS_PER_STEP
    # One-byte mode sends probes at every step, so smaller steps would add traffic.
    if sizing.for_gpus and not request.one_byte:
        tokens = gpu_tokens or assumed_tokens(model.config_info.width)
    context = plan_context(
        usual,
        model.pretrained,
        data,
        None if sizing.is_for_other_machines else config,
        asked=request.usage.context,
        short=min(default_context(short_examples=True), tokens),
    )
    return FineTune(request.usage.apply(spec_with(context.context, tokens)), model, context, sizing)


def fit_to_device(
    tune: FineTune, request: RunRequest, data: DataSummary | None, config: NodeConfig, doing: Doing
) -> FineTune:
    """Download the weights if the spec depends on real steps, and size a GPU's steps. Raises GossamerError."""
    model, sizing = tune.model, tune.sizing
    sizes_steps = sizing.is_for_this_gpu and not (tune.pretraining or request.one_byte)
    fills_time = request.length.time_s is not None and (
        request.starts_here or not sizing.is_for_other_machines
    )
    needs_weights = tune.spec.lora or not tune.pretraining
    if model.name and needs_weights and (fills_time or (sizes_steps and request.starts_here)):
        _download(tune, config, doing)
    if not sizes_steps or (local := find_local_model(tune.spec, own_folder(request, model))) is None:
        return tune
    doing("timing steps of several sizes")
    context = min(TOKENS_MIN, model.config_info.positions or TOKENS_MIN)
    trial = dataclasses.replace(
        tune, spec=_spec(request, model, data, sizing, context, defaults.TOKENS_PER_STEP)
    )
    return draft_fine_tune(
        request, model, data, config, measured_tokens(trial.spec, trial.work, local, config)
    )


def _download(tune: FineTune, config: NodeConfig, doing: Doing) -> None:
    assert isinstance(tune.spec.model, HuggingFaceSpec)
    with contextlib.suppress(FitError):  # The plan reports that.
        plan_for_founder(config, tune.spec, tune.model.pretrained.config)
        doing("downloading the model, to time its steps")
        trio.run(model_from_hub, tune.spec, tune.spec.model)


def own_folder(request: RunRequest, model: ModelInfo) -> Path | None:
    """Return None for a whole model on the Hub."""
    assert request.model is not None
    return model.adapter_folder or (None if model.name else Path(request.model).expanduser())


def _draft_pretraining(
    request: RunRequest, model: ModelInfo, data: DataSummary | None, sizing: Sizing, config: NodeConfig
) -> FineTune:
    info = model.config_info
    usual = pretraining_context(info.positions, for_gpus=sizing.for_gpus)
    spec = _spec(request, model, data, sizing, usual, defaults.TOKENS_PER_STEP)
    context = plan_context(spec, model.pretrained, data, None, asked=request.usage.context or usual)
    counts = None
    if data and not request.from_scratch:
        counts = TokenCounts.of(data.lengths.excerpts(COUNTED_EXCERPTS), model.pretrained.open_tokenizer())
    rules: PretrainingRules = Pretraining(
        parameters=info.parameters, width=info.width, for_gpus=sizing.for_gpus
    )
    if counts and spec.lora:
        rules = adapter_pretraining(info, counts, for_gpus=sizing.for_gpus, rank=request.rank)
        if model.adapter_lora:
            rules = dataclasses.replace(rules, adapters=model.adapter_lora)
        elif not (request.rank or sizing.is_for_other_machines):
            rules = with_rank_in_memory(rules, request.usage.apply(spec), model.pretrained, config)
    return FineTune(request.usage.apply(rules.applied_to(spec)), model, context, sizing, rules, counts)


def _spec(
    request: RunRequest,
    model: ModelInfo,
    data: DataSummary | None,
    sizing: Sizing,
    context: int,
    gpu_tokens: int,
) -> RunSpec:
    section = model.spec(lora=request.lora, context=context)
    if request.one_byte:
        lora = (
            LoraSpec(rank=request.rank)
            if request.rank
            else defaults.one_byte_adapters(model.config_info.layers)
        )
        section = msgspec.structs.replace(section, lora=lora)
    elif request.rank:
        section = msgspec.structs.replace(section, lora=defaults.adapters_of_rank(request.rank))
    spec = defaults.fine_tuning_run(
        request.name,
        model=section,
        source="text" if data is None else data.source,
        parameters=model.config_info.parameters,
        accelerated=sizing.for_gpus,
        gpu_tokens=gpu_tokens,
        one_byte=request.one_byte,
    )
    if request.share_data:
        spec = defaults.for_shared_data(spec)
    if spec.lora or spec.is_from_scratch or not trained_context(model.pretrained):
        return spec
    optimizer = msgspec.structs.replace(spec.optimizer, learning_rate=tuning_rate(model.config_info.width))
    return msgspec.structs.replace(spec, optimizer=optimizer)


def _check_readable(data: DataSummary, pretrained: Pretrained) -> None:
    """Raise RefusedDocument if the chat template rejects the whole sample. Training skips occasional rejects."""
    with contextlib.closing(ModelEncoder(pretrained)) as encoder:
        if any(isinstance(document, Text) for document in data.sample):
            return  # A text is never refused, and it may be a whole corpus.
        results = encoder.try_encode(data.sample)
    refusals = [result for result in results if isinstance(result, RefusedDocument)]
    if refusals and len(refusals) == len(results):
        raise refusals[0]


def model_facts(tune: FineTune, request: RunRequest, config: NodeConfig) -> ModelFacts:
    model, folder = tune.model, own_folder(request, tune.model)
    work = tune.work
    fell_back_to_cpu = not tune.sizing.for_gpus and request.sized_for is None
    return ModelFacts(
        name=model.name,
        revision=model.revision,
        folder=folder,
        parameters=work.parameters + (work.trained if work.frozen else 0),
        trained=work.trained,
        memory=_memory(tune, request, msgspec.structs.replace(config, base_path=folder)),
        gguf_obstacle=_gguf_obstacle(model.pretrained),
        unused_gpu=unused_gpu(config.device) if fell_back_to_cpu else None,
        needs=None if request.one_byte else member_needs(tune.spec, work, for_gpus=tune.sizing.for_gpus),
        is_demanding=request.asks_for_all_weights or tune.pretraining is not None,
        shape=describe_shape(work) if request.size else None,
    )


def _memory(tune: FineTune, request: RunRequest, config: NodeConfig) -> str:
    """Say how the run fits, or why not. Raises FitError if this machine is about to train all weights, and cannot."""
    try:
        plan = plan_for_founder(config, tune.spec, tune.model.pretrained.config)
    except FitError as error:
        if request.asks_for_all_weights:
            error.fixes[:] = smaller_model_fixes(tune.spec, tune.work, config)
            if request.starts_here:
                raise
        return f"{error.what}, {error.why}; {error.fix}"
    assert plan is not None
    return plan.summary


def _gguf_obstacle(pretrained: Pretrained) -> str | None:
    try:
        from gossamer.training.publish.gguf.export import check_convertible

        check_convertible(pretrained)
    except ImportError:  # The export says how to install the gguf package.
        pass
    except GossamerError as error:
        return error.why
    return None
