"""Tests the config of a new model for shapes, finite gradients and causality, before any weights are drawn.

The test model has the real depth, width and heads. To be cheap at any size, it has a small vocabulary and narrow
feed-forward layers, and equal layers share their weights.
"""

import json
from itertools import chain
from typing import Any

import torch
from torch import nn

from gossamer.training.models import huggingface
from gossamer.training.models.definition.config_faults import SIZE_KEYS, blame, causal_setting
from gossamer.training.models.definition.pretrained_config import as_json, faulty_config
from gossamer.training.models.forward.token_influence import (
    PROBE_TOKENS,
    influence_on_first_half,
    sees_later_tokens,
)

SMALL_SIZE = 256
"""The vocabulary and the feed-forward width of the test model, on which no other shape depends."""
USUAL_DEVIATION = 0.02
_SCALE_WORDS = ("eps", "initializer", "rope", "scal", "multiplier")
"""Parts of the names of those keys that can make values overflow or vanish."""


def check_new_model(config: str) -> None:
    """Raise PretrainedError, with the key that is to blame, unless a model with this config can learn."""
    fields = json.loads(config)
    if isinstance(deviation := fields.get("initializer_range"), int | float) and deviation <= 0:
        raise faulty_config(f"initializer_range must be positive, such as {USUAL_DEVIATION}")
    model = huggingface.build(as_json(_reduced(fields)), torch.device("meta"))
    settings = model.config.to_dict() | fields
    try:
        _share_equal_layers(model)
        _initialize(model)
        earlier, later = influence_on_first_half(model)
    except Exception as error:  # A bad config can make transformers raise anything.
        sizes = _listed(settings, SIZE_KEYS)
        unexplained = f"the model fails with {huggingface.first_line(error)}; check {sizes}"
        raise faulty_config(blame(settings, error) or unexplained) from error
    if not (earlier + later).isfinite():
        raise faulty_config(f"the model's gradients are not finite; check {_listed(settings, _SCALE_WORDS)}")
    if sees_later_tokens(earlier, later):
        remedy = causal_setting(settings) or "model_type must name a causal architecture, such as llama"
        raise faulty_config(f"the model sees the tokens that it should predict: {remedy}")


def _reduced(fields: dict[str, Any]) -> dict[str, Any]:
    limits = {
        "vocab_size": SMALL_SIZE + (fields.get("pad_token_id") or 0),
        "intermediate_size": SMALL_SIZE,
        # Mamba 2 pads a sequence to whole chunks.
        "chunk_size": PROBE_TOKENS,
        "mamba_chunk_size": PROBE_TOKENS,
    }
    return fields | {
        key: min(fields[key], limit) for key, limit in limits.items() if isinstance(fields.get(key), int)
    }


def _share_equal_layers(model: nn.Module) -> None:
    for layers in [module for module in model.modules() if isinstance(module, nn.ModuleList)]:
        first: dict[str, nn.Module] = {}
        for index, layer in enumerate(layers):
            switches = [
                value
                for part in layer.modules()
                for value in vars(part).values()
                if isinstance(value, bool | str)
            ]
            layers[index] = first.setdefault(f"{layer} {switches}", layer)


@torch.no_grad()
def _initialize(model: Any) -> None:
    model.to_empty(device="cpu").eval().requires_grad_(False)
    for tensor in chain(model.parameters(), model.buffers()):
        tensor.zero_()
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        model.initialize_weights()
        for parameter in model.parameters():
            if (
                not parameter.count_nonzero()
            ):  # A projection that starts at zero would hide the layers before it.
                parameter.normal_(std=USUAL_DEVIATION)


def _listed(fields: dict[str, Any], words: tuple[str, ...]) -> str:
    return ", ".join(
        f"{key} ({value})" for key, value in fields.items() if any(word in key for word in words)
    )
