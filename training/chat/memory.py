"""Chooses how a model that is loaded only for chatting is held in memory."""

from __future__ import annotations

from pathlib import Path

import structlog
import torch

from gossamer.training.chat.prompts import ChatError
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.models import huggingface, pretrained_weights
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.pretrained_config import is_four_bit
from gossamer.training.models.streaming.layer_stream import Streaming
from gossamer.training.models.streaming.loading import BaseDtype, FrozenBase

MEMORY_SHARE = 0.8
"""The weights may take this share of the free memory. The rest is for the key-value cache and activations."""

WORKING_LAYERS = 3
"""Streaming needs memory for the current layer, the next one, and the conversion of their weights."""

log = structlog.get_logger()


def choose_frozen_base(pretrained: Pretrained, folder: Path, machine: DeviceCapabilities) -> FrozenBase:
    """Choose the dtype, and stream from disk the layers that do not fit. Raises GossamerError."""
    info, files = huggingface.inspect_config(pretrained.config, 1), pretrained.weights_in(folder)
    budget = MEMORY_SHARE * machine.memory
    is_bf16 = pretrained_weights.stored_dtype(files) == torch.bfloat16
    dtype: BaseDtype = "fp16" if machine.fast_fp16 else "bf16"
    size = 2 * info.parameters
    if is_four_bit(pretrained.config):
        dtype, size = "nf4", sum(file.stat().st_size for file in files)
    elif is_bf16 and machine.fast_bf16:
        dtype = "bf16"
    elif 4 * info.parameters <= budget:
        dtype = "fp32"
    elif size > budget and machine.device == "cpu" and not machine.fast_bf16:
        dtype, size = "fp32", 2 * size  # Emulating bf16 would be slower than converting the weights.
    if size <= budget:
        return FrozenBase(dtype)

    embeddings_and_head = 2 * info.vocabulary * info.width * (4 if dtype == "fp32" else 2)
    layer = size / info.layers
    resident = int((budget - embeddings_and_head) // layer) - WORKING_LAYERS
    if resident < 0:
        needed = (embeddings_and_head + WORKING_LAYERS * layer) / MEMORY_SHARE
        raise ChatError(
            f"the model does not fit in the memory of {machine.device}",
            why=f"even with streamed layers it needs {needed / 1e9:.3g} GB, and {machine.memory / 1e9:.3g} GB are free",
            fix="close other programs" + ("" if machine.device == "cpu" else "    or pass --device cpu"),
        )
    log.warning(
        "the model does not fit in memory, so answers will be slow: each token reads some of its layers from disk",
        size=f"{(info.layers - resident) * layer / 1e9:.3g} GB",
    )
    return FrozenBase(dtype, Streaming("disk", resident))
