"""Chooses how a model that is loaded only for chatting or scoring is held in memory."""

from pathlib import Path

import structlog
import torch

from gossamer.training.chat.prompts import ChatError
from gossamer.training.devices.capabilities import DeviceCapabilities, detect_capabilities
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition.host_tables import lookup_tables
from gossamer.training.models.definition.pretrained_config import OVERFLOW_IN_FP16
from gossamer.training.models.formats.format_check import works_on
from gossamer.training.models.formats.table import (
    FLOATS,
    FORMATS,
    BaseDtype,
    plain_dtype,
    speeds_on,
    stored_format,
    without_formats,
)
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.layer_stream import Streaming
from gossamer.training.models.streaming.loading import FrozenBase

MEMORY_SHARE = 0.8
"""The weights may take this share of the free memory. The rest is for the key-value cache and activations."""

WORKING_LAYERS = 3
"""Streaming needs memory for the current layer, the next one, and the conversion of their weights."""

log = structlog.get_logger()


def frozen_base_on(
    device: torch.device,
    pretrained: Pretrained,
    folder: Path,
    dtype: BaseDtype | None,
    *,
    may_quantize: bool = True,
) -> FrozenBase:
    """Like ``choose_frozen_base``, but replace a format that fails its self-test. Raises GossamerError."""
    machine = detect_capabilities(device)
    machine = machine if may_quantize else without_formats(machine, FORMATS)
    chosen = choose_frozen_base(pretrained, folder, machine, dtype)
    while (
        chosen.dtype in FORMATS
        and not stored_format(pretrained.config)
        and not works_on(chosen.dtype, device)
    ):
        machine = without_formats(machine, [chosen.dtype])
        chosen = choose_frozen_base(pretrained, folder, machine)
    return chosen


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
    sizes = {
        each: _size(info.parameters - on_host, quantizable, each, machine) for each in (*FLOATS, *FORMATS)
    }
    if stored := stored_format(pretrained.config):
        dtype, sizes[stored.dtype] = (
            dtype or stored.dtype,
            sum(file.stat().st_size for file in files) - 2 * on_host,
        )
    formats = list(speeds_on(machine))
    for each in (
        [dtype] if dtype else [*_dtypes(info, pretrained_weights.stored_dtype(files), machine), *formats]
    ):
        if sizes[each] <= MEMORY_SHARE * machine.memory:
            return FrozenBase(each)
    # From disk, every token would quantize the layers again.
    in_ram = (each for each in reversed(formats) if _fits_in_ram(sizes[each], machine))
    dtype = dtype or next(in_ram, None) or _streamed_dtype(info, machine)
    return FrozenBase(dtype, _streaming(info, machine, dtype, sizes[dtype]))


def _size(parameters: int, quantizable: int, dtype: BaseDtype, machine: DeviceCapabilities) -> float:
    plain = plain_dtype(dtype, machine.device).itemsize
    return plain * parameters - (
        quantizable * (plain - FORMATS[dtype].bytes_per_value) if dtype in FORMATS else 0
    )


def _dtypes(info: huggingface.ModelInfo, stored: torch.dtype, machine: DeviceCapabilities) -> list[BaseDtype]:
    """Return the unquantized dtypes for a resident model, best first."""
    half = _half_dtype(info, machine)
    return [half] if stored == torch.bfloat16 and machine.fast_bf16 else ["fp32", half]


def _half_dtype(info: huggingface.ModelInfo, machine: DeviceCapabilities) -> BaseDtype:
    overflows = info.skeleton.config.model_type.startswith(OVERFLOW_IN_FP16)
    return "fp16" if machine.fast_fp16 and not machine.fast_bf16 and not overflows else "bf16"


def _streamed_dtype(info: huggingface.ModelInfo, machine: DeviceCapabilities) -> BaseDtype:
    if machine.device == "cpu" and not machine.fast_bf16:
        return "fp32"  # Emulating bf16 would be slower than converting the weights.
    return _half_dtype(info, machine)


def _fits_in_ram(size: float, machine: DeviceCapabilities) -> bool:
    return not machine.shares_system_memory and size <= MEMORY_SHARE * machine.host_memory


def _streaming(
    info: huggingface.ModelInfo, machine: DeviceCapabilities, dtype: BaseDtype, size: float
) -> Streaming:
    budget = MEMORY_SHARE * machine.memory
    embeddings_and_head = 2 * info.vocabulary * info.width * plain_dtype(dtype, machine.device).itemsize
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
