"""Switches a Hugging Face model to faster layers, after checking each against the plain one on the model's device.

The layers are checked in a small model with random weights. In the real one the adapters start at zero, which would
hide faults, and the weights may be streamed.
"""

import copy
import importlib.util
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import structlog
import torch
from torch import Tensor, nn

from gossamer.training.devices import agreement
from gossamer.training.inner.precision import HALF_DTYPES, MixedPrecision
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.forward import fused_layers
from gossamer.training.models.forward.packed_inputs import probe_unmasked_attention
from gossamer.training.models.forward.residual_stream import suits_bf16_stream, use_bf16_stream
from gossamer.training.spec.models import LoraSpec

WIDTH, INNER_WIDTH, TOKENS = 64, 160, 24

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class FastLayer:
    name: str
    suits: Callable[[nn.Module], bool]
    forward: Callable[[Any, Tensor], Tensor]
    needs_adapters: bool = True

    def install(self, model: nn.Module) -> None:
        for module in filter(self.suits, model.modules()):
            fused_layers.fuse(module, self.forward)


FAST_LAYERS = (
    FastLayer("adapters", fused_layers.is_adapted, fused_layers.adapted_forward),
    FastLayer("gated MLPs", fused_layers.is_gated_mlp, fused_layers.gated_mlp_forward),
    FastLayer(
        "RMS normalization", fused_layers.is_rms_norm, fused_layers.rms_norm_forward, needs_adapters=False
    ),
)


def checked_fast_paths(model: Any, precision: MixedPrecision) -> list[FastLayer]:
    """Choose the attention, and return the layers that suit ``model`` and pass their self-tests. Report the others."""
    _suggest_kernels(model)
    with precision.autocast():
        if reason := probe_unmasked_attention(model):
            log.info("this architecture needs a dense attention mask, which is slower", reason=reason)
    has_adapters = any(map(fused_layers.is_adapted, model.modules()))
    weight = model.get_input_embeddings().weight
    dtype = HALF_DTYPES[precision.dtype] if precision.dtype else weight.dtype
    if precision.dtype == "bf16" and weight.requires_grad and suits_bf16_stream(model):
        use_bf16_stream(model)
        weight = weight.new_empty(0, dtype=torch.bfloat16)  # The self-tests get such inputs too.
    passed, plain = [], cache(partial(_small_step, None, weight, precision, has_adapters))
    for layer in FAST_LAYERS:
        if (has_adapters or not layer.needs_adapters) and any(map(layer.suits, model.modules())):
            fast = partial(_small_step, layer, weight, precision, has_adapters)
            if reason := agreement.disagreement(fast, plain, dtype):
                log.warning(
                    f"the fast path for {layer.name} failed its self-test: training without it", reason=reason
                )
            else:
                passed.append(layer)
    return passed


def _suggest_kernels(model: Any) -> None:
    """transformers warns about this too, but its warnings are hidden."""
    can_use_triton = model.get_input_embeddings().weight.device.type == "cuda" and sys.platform == "linux"
    has_delta_net = any(type(module).__name__.endswith("GatedDeltaNet") for module in model.modules())
    if can_use_triton and has_delta_net and importlib.util.find_spec("fla") is None:
        log.info(
            "this model's linear attention is slow without its kernels",
            fix="pip install flash-linear-attention",
            brief=True,
        )


def _small_step(
    layer: FastLayer | None, like: Tensor, precision: MixedPrecision, has_adapters: bool
) -> list[Tensor]:
    """Return the outputs and gradients of a small model whose inputs and frozen weights resemble ``like``."""
    model = _small_model(like, has_adapters)
    if layer is not None:
        layer.install(model)
    inputs = agreement.sample(2, TOKENS, WIDTH, seed=1).to(like).requires_grad_()
    with precision.autocast():
        outputs = model(inputs)
    return agreement.with_gradients(
        outputs, [inputs, *(each for each in model.parameters() if each.requires_grad)]
    )


@cache
def _small_skeleton(has_adapters: bool) -> nn.Module:
    llama = huggingface.llama_layers()
    config = llama.LlamaConfig(hidden_size=WIDTH, intermediate_size=INNER_WIDTH, num_attention_heads=1)
    with torch.device("meta"):
        model = nn.Sequential(llama.LlamaRMSNorm(WIDTH), llama.LlamaMLP(config))
        linear = {path: each for path, each in model.named_modules() if isinstance(each, nn.Linear)}
        if has_adapters:
            lora.inject_adapters(model, LoraSpec(), linear)
    return model


def _small_model(like: Tensor, has_adapters: bool) -> nn.Module:
    model = copy.deepcopy(_small_skeleton(has_adapters))
    for seed, (name, each) in enumerate(list(model.named_parameters()), start=2):
        values = agreement.sample(*each.shape, seed=seed) * (each.shape[-1] ** -0.5 if each.dim() == 2 else 1)
        values = values.to(like.device, torch.float32 if each.requires_grad else like.dtype)
        path, _, attribute = name.rpartition(".")
        setattr(model.get_submodule(path), attribute, nn.Parameter(values, each.requires_grad))
    return model
