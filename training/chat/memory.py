"""Chooses how a model that is loaded only for chatting or scoring is held in memory."""

from pathlib import Path

import structlog
import torch

from gossamer.training.chat.prompts import ChatError
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition.host_tables import lookup_tables
from gossamer.training.models.definition.pretrained_config import OVERFLOW_IN_FP16, is_four_bit
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.layer_stream import Streaming
from gossamer.training.models.streaming.loading import BaseDtype, FrozenBase

MEMORY_SHARE = 0.8
"""The weights may take this share of the free memory. The rest is for the key-value cache and activations."""

WORKING_LAYERS = 3
"""Streaming needs memory for the current layer, the next one, and the conversion of their weights."""

NF4_BYTES = 0.52
"""Bytes per quantized weight, including its share of the scales."""

log = structlog.get_logger()


def choose_frozen_base(
    pretrained: Pretrained, folder: Path, machine: DeviceCapabilities, dtype: BaseDtype | None = None
) -> FrozenBase:
    """Use ``dtype``, or else the best one that fits. Stream the layers that do not fit. Raises GossamerError."""
    info, files = huggingface.inspect_config(pretrained.config, 1), pretrained.weights_in(folder)
    quantizable = sum(layer.weight.numel() for _, layer in lora.linear_layers(info.skeleton))
    tables = set(lookup_tables(info.skeleton)) - {
        info.skeleton.get_input_embeddings()
    }  # Adapters may need that one.
    on_host = 0 if machine.shares_system_memory else sum(table.weight.numel() for table in tables)
    half = 2 * (info.parameters - on_host)
    sizes = {"fp32": 2 * half, "bf16": half, "fp16": half, "nf4": half - (2 - NF4_BYTES) * quantizable}
    if is_four_bit(pretrained.config):
        dtype, sizes["nf4"] = dtype or "nf4", sum(file.stat().st_size for file in files) - 2 * on_host
    dtypes = [dtype] if dtype else _dtypes(info, pretrained_weights.stored_dtype(files), machine)
    for each in dtypes:
        if sizes[each] <= MEMORY_SHARE * machine.memory:
            return FrozenBase(each)
    dtype = dtype or _streamed_dtype(info, machine, sizes["nf4"])
    return FrozenBase(dtype, _streaming(info, machine, dtype, sizes[dtype]))


def _dtypes(info: huggingface.ModelInfo, stored: torch.dtype, machine: DeviceCapabilities) -> list[BaseDtype]:
    """Return the dtypes for a resident model, best first."""
    dtypes = [_half_dtype(info, machine)]
    if stored != torch.bfloat16 or not machine.fast_bf16:
        dtypes.insert(0, "fp32")
    return [*dtypes, "nf4"] if machine.fast_4bit else dtypes


def _half_dtype(info: huggingface.ModelInfo, machine: DeviceCapabilities) -> BaseDtype:
    overflows = info.skeleton.config.model_type.startswith(OVERFLOW_IN_FP16)
    return "fp16" if machine.fast_fp16 and not machine.fast_bf16 and not overflows else "bf16"


def _streamed_dtype(info: huggingface.ModelInfo, machine: DeviceCapabilities, nf4_size: float) -> BaseDtype:
    if machine.device == "cpu" and not machine.fast_bf16:
        return "fp32"  # Emulating bf16 would be slower than converting the weights.
    if machine.fast_4bit and _fits_in_ram(nf4_size, machine):
        return "nf4"  # From disk, every token would quantize the layers again.
    return _half_dtype(info, machine)


def _fits_in_ram(size: float, machine: DeviceCapabilities) -> bool:
    return not machine.shares_system_memory and size <= MEMORY_SHARE * machine.host_memory


def _streaming(
    info: huggingface.ModelInfo, machine: DeviceCapabilities, dtype: BaseDtype, size: float
) -> Streaming:
    budget = MEMORY_SHARE * machine.memory
    embeddings_and_head = 2 * info.vocabulary * info.width * (4 if dtype == "fp32" else 2)
    layer = size / info.layers
    resident = int((budget - embeddings_and_head) // layer) - WORKING_LAYERS
    if resident < 0:
        needed = (embeddings_and_head + WORKING_LAYERS * layer) / MEMORY_SHARE
        raise ChatError(
            f"the model does not fit in the memory of {machine.device}",
            why=f"even with streamed layers it needs {needed / 1e9:.3g} GB, and {machine.memory / 1e9:.3g} GB are free",
            fix=["close other programs", "" if machine.device == "cpu" else "or pass --device cpu"],
        )
    streamed = (info.layers - resident) * layer
    in_ram = _fits_in_ram(streamed, machine)
    log.warning(
        "the model does not fit in memory, so it will be slow: each pass reads some of its layers from"
        f" {'RAM' if in_ram else 'disk'}",
        size=f"{streamed / 1e9:.3g} GB",
    )
    return Streaming("ram" if in_ram else "disk", resident)
