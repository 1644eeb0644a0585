"""Describes what a run asks of a device, from the model's config alone, so that no weights need to be downloaded."""

import json
import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from msgspec import UNSET
from torch import nn

from gossamer.training.inner.private.record_gradients import record_gradient_values
from gossamer.training.inner.whitening import LARGE_STATE, STATE_RANGES, AdapterMatrix, extra_state
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition.host_tables import lookup_tables
from gossamer.training.models.definition.pretrained_config import OVERFLOW_IN_FP16
from gossamer.training.models.definition.towers import decoder_layers, trainable_modules, unused_parameters
from gossamer.training.models.formats.table import StoredFormat, stored_format
from gossamer.training.models.forward import fused_layers
from gossamer.training.models.forward.residual_stream import suits_bf16_stream
from gossamer.training.models.forward.separate_documents import can_separate
from gossamer.training.spec.models import CustomSpec, GptSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec, MuonSpec, WhitenedSpec
from gossamer.training.spec.step_plan import StepPlan

HARMED_BY_4_BITS = ("qwen3_5",)
"""Prefixes of model types that lose unusually much in 4 bits, according to Unsloth."""

SAVED_PER_OUTPUT = 1.5
"""Values saved for backward per output of a linear layer. Activation functions and repeated keys add the half."""
SAVED_BY_PYTHON_GELU = 4
"""Further values per unit if GELU is written as a formula, as in GPT-2, and is not one kernel."""
SAVED_BY_RECURRENCE = 20
"""The fp32 values per channel of a Mamba or DeltaNet layer, when it runs without its optional kernels."""
PADDING_IN_LAYERS = 1.5
"""A layer that separates documents pads them to at most twice their tokens, and three in four layers do so."""
SHARING_AN_INPUT = ("k_proj", "v_proj", "up_proj")
"""These layers have the same input as ``q_proj`` or ``gate_proj``."""
_PYTHON_GELUS = ("NewGELUActivation", "FastGELUActivation", "BloomGelu")


@dataclass(frozen=True, slots=True)
class ParameterCount:
    total: int
    quantizable: int = 0
    """Those that a quantized format shrinks. Embeddings, the output head and fused experts stay in 16 bits."""
    in_mxfp4: int = 0
    in_fp8: int = 0
    """Those that the checkpoint stores in these formats. A streamed layer keeps them so until it is on the device."""


@dataclass(frozen=True, slots=True)
class LayerActivations:
    """The values per token that one decoder layer saves for the backward pass, apart from attention scores."""

    inputs: int
    """The inputs of linear layers. An adapter that casts its input keeps a copy of its own."""
    outputs: int
    fp32: int
    """Values that are always kept in fp32: the inputs of normalizations, and the states of recurrent layers."""
    widest: int
    """The size of the largest tensor, which bounds the temporary ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    layers: tuple[ParameterCount, ...]
    """The decoder layers, which can be streamed."""
    other: ParameterCount
    """The embeddings, the output head, and towers for images or audio."""
    tables: int = 0
    towers: ParameterCount = ParameterCount(0)
    """The parts of ``other`` that a GPU does not hold under LoRA. Lookup tables stay in host memory."""
    orthogonalized: tuple[tuple[int, ...], ...] = ()
    """The shapes of the matrices that Muon trains. They have one optimizer state instead of two."""
    has_recurrence: bool = False
    trained: int = 0
    """Trainable parameters: all of them, or only the adapters'."""
    extra_state: int = 0
    """The optimizer's fp32 values beyond two for each trainable parameter."""
    record_gradients: int = 0
    """With differential privacy, the fp32 values of the records' gradients."""
    state_share: float = 1.0
    """The share of those two values that it uses. At a high rank, whitening keeps little more than one."""
    trained_head_values: int = 0
    """The values in the trained rows of a frozen output head."""
    active: int
    """The parameters that a token is multiplied with. A mixture of experts uses few of its own."""
    largest_matrix: int
    activations: LayerActivations
    fused_activations: LayerActivations | None = None
    """The same with ``training.models.fused_layers``."""
    reduced: int = 0
    """The values that the adapters of a layer save for each token."""
    is_like_llama: bool = False
    """True for the plainest architectures, which suit all fast paths."""
    width: int
    heads: int
    vocabulary: int
    context: int
    batch: int = 1
    """Sequences per batch."""
    accumulate: int = 1
    pretrained: bool = False
    """True for a Hugging Face model, which could use adapters."""
    has_eager_attention: bool = False
    """True if the model stores its attention scores, whose number is quadratic in the context."""
    has_experts: bool = False
    caps_logits: bool = False
    overflows_in_fp16: bool = False
    stored: StoredFormat | None = None
    is_harmed_by_4_bits: bool = False
    movable_state: int = 0
    """The fp32 values of the optimizer's state that can wait in host memory."""

    @property
    def parameters(self) -> int:
        return self.other.total + sum(layer.total for layer in self.layers)

    @property
    def frozen(self) -> int:
        return self.parameters if self.trained < self.parameters else 0

    @property
    def step_rows(self) -> int:
        return self.batch * self.accumulate


def workload_of(spec: RunSpec, config: str | None = None) -> Workload | None:
    """Return the workload, or None for an MLP, which always fits. Raises PretrainedError for a bad ``config``."""
    model = spec.model
    assert not isinstance(model, CustomSpec)
    if isinstance(model, MlpSpec):
        return None
    accumulate = StepPlan.of(spec.train).batches
    uses_muon = isinstance(spec.optimizer, MuonSpec)
    if isinstance(model, GptSpec):
        return _gpt_workload(model, spec.train.batch, accumulate, uses_muon=uses_muon)
    assert config is not None, "a Hugging Face model needs its config"
    info = huggingface.inspect_config(config, model.context)
    work = frozen_workload(info, config, model.context, has_adapters=bool(model.lora))
    skeleton, trained = info.skeleton, info.trained(model.lora, freeze_towers=model.freeze_towers)
    whitened = _whitened_matrices(skeleton, model) if isinstance(spec.optimizer, WhitenedSpec) else []
    can_move_state = isinstance(spec.optimizer, AdamWSpec | WhitenedSpec) and not spec.one_byte
    trained_rows = len(model.lora.row_ids) + len(model.lora.train_tokens or ()) if model.lora else 0
    adapted = (
        lora.trained_matrices(skeleton, model.lora, freeze_towers=model.freeze_towers) if model.lora else ()
    )
    return replace(
        work,
        reduced=sum(shape[1] for side, shape in adapted if side == "B") // max(1, len(work.layers)),
        orthogonalized=_muon_matrices(skeleton, model) if uses_muon else (),
        trained=trained,
        extra_state=extra_state(whitened),
        record_gradients=record_gradient_values(trained, spec.train.batch) if spec.privacy else 0,
        state_share=min(1.0, _state_values(whitened, trained, STATE_RANGES) / (2 * trained)),
        trained_head_values=trained_rows * info.width,
        is_like_llama=suits_bf16_stream(skeleton),
        batch=spec.train.batch,
        accumulate=accumulate,
        # With differential privacy, the loss scale of fp16 would depend on the records.
        overflows_in_fp16=bool(spec.privacy) or work.overflows_in_fp16,
        movable_state=_state_values(whitened, trained, LARGE_STATE) if can_move_state else 0,
    )


def frozen_workload(
    info: huggingface.ModelInfo, config: str, context: int, has_adapters: bool = False
) -> Workload:
    """Return the workload of one sequence, with nothing to train."""
    fields, skeleton = json.loads(config), info.skeleton
    text_config, layers = skeleton.config.get_text_config(), decoder_layers(skeleton)
    stored = stored_format(config)
    quantized = _quantized_weights(skeleton, stored and stored.skipped)
    in_layers = {parameter for layer in layers for parameter in layer.parameters()}
    heads = _largest(text_config, "num_attention_heads")
    routed = _largest(text_config, "num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k")
    activations, fused_activations = (
        max(
            (
                _activations(layer, info.width, heads, routed, is_fused=is_fused, has_adapters=has_adapters)
                for layer in layers or [skeleton]
            ),
            key=lambda each: each.inputs + each.outputs,
        )
        for is_fused in (False, True)
    )
    return Workload(
        layers=tuple(_count_layers(skeleton, quantized, fields.get("quantization_config") or {})),
        other=_count((each for each in skeleton.parameters() if each not in in_layers), quantized),
        tables=sum(each.weight.numel() for each in lookup_tables(skeleton) if each.weight not in in_layers),
        towers=_count(unused_parameters(skeleton), quantized),
        has_recurrence=any(isinstance(each, nn.Conv1d) for layer in layers for each in layer.modules()),
        active=sum(_active_parameters(layer, routed) for layer in layers) + info.vocabulary * info.width,
        largest_matrix=max((weight.numel() for weight in quantized), default=0),
        activations=activations,
        fused_activations=fused_activations,
        width=info.width,
        heads=heads,
        vocabulary=info.vocabulary,
        context=context,
        pretrained=True,
        has_eager_attention=text_config._attn_implementation == "eager",
        has_experts=lora.has_fused_experts(skeleton),
        caps_logits=bool(getattr(text_config, "final_logit_softcapping", None)),
        overflows_in_fp16=str(fields.get("model_type")).startswith(OVERFLOW_IN_FP16),
        stored=stored,
        is_harmed_by_4_bits=str(fields.get("model_type")).startswith(HARMED_BY_4_BITS),
    )


def _whitened_matrices(skeleton: Any, model: HuggingFaceSpec) -> list[AdapterMatrix]:
    assert model.lora is not UNSET
    matrices = lora.trained_matrices(skeleton, model.lora, freeze_towers=model.freeze_towers)
    return [AdapterMatrix(*matrix) for matrix in matrices]


def _state_values(whitened: Collection[AdapterMatrix], trained: int, names: Collection[str]) -> int:
    """Count the state under ``names`` of the ``whitened`` matrices, and AdamW's of all other parameters."""
    state = sum(math.prod(each.state_shapes[name]) for each in whitened for name in names)
    return state + 2 * (trained - sum(math.prod(each.shape) for each in whitened))


def _muon_matrices(skeleton: Any, model: HuggingFaceSpec) -> tuple[tuple[int, ...], ...]:
    if model.lora is not UNSET:
        return tuple(
            shape
            for _, shape in lora.trained_matrices(skeleton, model.lora, freeze_towers=model.freeze_towers)
        )
    trained = trainable_modules(skeleton, freeze_towers=model.freeze_towers)
    return tuple(tuple(layer.weight.shape) for _, layer in lora.linear_layers(skeleton) if layer in trained)


def _gpt_workload(model: GptSpec, batch: int, accumulate: int, *, uses_muon: bool) -> Workload:
    width = model.width
    layer = ParameterCount(12 * width**2)
    return Workload(
        layers=(layer,) * model.layers,
        other=ParameterCount(model.parameters - model.layers * layer.total),
        orthogonalized=tuple((width, ratio * width) for ratio in (3, 1, 4, 4)) * model.layers
        if uses_muon
        else (),
        trained=model.parameters,
        active=model.parameters,
        largest_matrix=4 * width**2,
        activations=LayerActivations(inputs=7 * width, outputs=9 * width, fp32=2 * width, widest=4 * width),
        width=width,
        heads=model.heads,
        vocabulary=model.vocab,
        context=model.context,
        batch=batch,
        accumulate=accumulate,
    )


def _quantized_weights(model: Any, skipped: object) -> set[nn.Parameter]:
    """Return the weights of the linear layers, except those under a name in the list ``skipped``."""
    names = [_comparable(str(name)) for name in skipped] if isinstance(skipped, list) else []
    layers = lora.linear_layers(model)
    return {layer.weight for path, layer in layers if not any(name in _comparable(path) for name in names)}


def _comparable(path: str) -> str:
    """Older checkpoints of multimodal models have ``language_model.model`` for ``model.language_model``."""
    return f".{path}.".replace(".language_model.model.", ".language_model.")


def _count(parameters: Iterable[nn.Parameter], quantized: Collection[nn.Parameter]) -> ParameterCount:
    sizes = [(each.numel(), each in quantized) for each in parameters]
    return ParameterCount(sum(size for size, _ in sizes), sum(size for size, shrinks in sizes if shrinks))


def _count_layers(
    model: Any, quantized: Collection[nn.Parameter], stored: dict[str, Any]
) -> Iterator[ParameterCount]:
    """``stored`` is the checkpoint's ``quantization_config``."""
    method = stored.get("quant_method")
    linear = _quantized_weights(model, stored.get("modules_to_not_convert")) if method == "fp8" else set()
    for layer in decoder_layers(model):
        experts = sum(
            weight.numel() for name, weight in layer.named_parameters() if _is_experts(name, weight)
        )
        yield replace(
            _count(layer.parameters(), quantized),
            in_mxfp4=experts if method == "mxfp4" else 0,
            in_fp8=experts + _count(layer.parameters(), linear).quantizable if method == "fp8" else 0,
        )


def _active_parameters(layer: nn.Module, routed: int) -> int:
    return sum(
        routed * weight[0].numel() if _is_experts(name, weight) else weight.numel()
        for name, weight in layer.named_parameters()
    )


def _activations(
    layer: nn.Module, width: int, heads: int, routed: int, *, is_fused: bool, has_adapters: bool
) -> LayerActivations:
    """Derive a layer's activations from the shapes of its weights. Each token goes to ``routed`` experts."""
    inputs, outputs, fused, fp32, widest = 0, 0, 0, 0, width
    mlps: list[Any] = [
        each for each in layer.modules() if is_fused and has_adapters and fused_layers.is_gated_mlp(each)
    ]
    for mlp in mlps:
        fused += mlp.up_proj.in_features + 2 * mlp.up_proj.out_features
        widest = max(widest, mlp.up_proj.out_features)
    in_mlps = {module for mlp in mlps for module in mlp.modules()}
    sizes = {path: each.out_features for path, each in layer.named_modules() if isinstance(each, nn.Linear)}
    for path, module in layer.named_modules():
        weight = getattr(module, "weight", None)
        if module in in_mlps:
            continue
        if type(module).__name__.endswith("Norm"):
            size = width if weight is None else weight.numel()
            if size * heads <= 4 * width:  # Small ones apply to each head.
                size = sizes.get(path.replace("k_norm", "k_proj"), size * heads)
            if is_fused and fused_layers.is_rms_norm(module):
                fused += size
            else:
                fp32 += size
        elif isinstance(module, nn.Conv1d):
            padding = PADDING_IN_LAYERS if any(map(can_separate, layer.modules())) else 1
            fp32 += int(padding * SAVED_BY_RECURRENCE * module.out_channels)
        elif weight is not None and weight.dim() == 2:
            fan_out, fan_in = weight.shape[::-1] if type(module).__name__ == "Conv1D" else weight.shape
            inputs += 0 if is_fused and path.rpartition(".")[2] in SHARING_AN_INPUT else fan_in
            outputs, widest = outputs + fan_out, max(widest, fan_in, fan_out)
    for name, weight in layer.named_parameters():
        if _is_experts(name, weight):
            size = routed * (width if "down" in name else weight[0].numel() // width)
            outputs, widest = outputs + size, max(widest, size)
    gelus = sum(type(module).__name__ in _PYTHON_GELUS for module in layer.modules())
    outputs = int(SAVED_PER_OUTPUT * outputs) + gelus * SAVED_BY_PYTHON_GELU * widest + fused
    return LayerActivations(inputs, outputs, fp32, widest)


def _is_experts(name: str, weight: nn.Parameter) -> bool:
    return "experts" in name and weight.dim() == 3


def _largest(config: Any, *keys: str) -> int:
    """Return the largest count under ``keys``, or 1. A config may leave it out, or give one for each layer."""
    configs = config.per_layer_config if config.is_heterogeneous else [config]
    values = [getattr(each, key, None) for each in configs for key in keys]
    counts = [count for value in values for count in (value if isinstance(value, list) else [value])]
    return max([1, *(count for count in counts if isinstance(count, int))])
