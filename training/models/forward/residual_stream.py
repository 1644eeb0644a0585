"""Keeps the residual stream in bf16 while a model with fp32 weights trains under bf16 autocast.

Autocast leaves the embeddings' output in fp32, and with it every sum and normalization that follows. Each projection
then casts and saves a copy of its own. Evaluation runs without autocast, and stays in fp32. fp16 has too little range.
"""

from typing import Any

import torch
from torch import Tensor, nn

MODEL_TYPES = ("llama", "mistral", "qwen2", "qwen3")
"""In these, only the outputs of projections are added to the stream, so it keeps the dtype that it begins with."""


def suits_bf16_stream(model: Any) -> bool:
    return model.config.model_type in MODEL_TYPES


def use_bf16_stream(model: Any) -> None:
    model.get_input_embeddings().register_forward_hook(_cast)


def autocasts_to_bf16(device: torch.device) -> bool:
    return torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type) == torch.bfloat16


def _cast(_module: nn.Module, _args: object, output: Tensor) -> Tensor:
    return output.bfloat16() if autocasts_to_bf16(output.device) else output
