"""The forms in which a frozen base model can be held. To add a quantized one, write its file and list it here."""

from collections.abc import Sequence
from typing import Literal, NamedTuple, cast

import torch

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.speed import Rates
from gossamer.training.models.definition.pretrained_config import bitsandbytes_fields
from gossamer.training.models.formats.eight_bit import EightBitFormat
from gossamer.training.models.formats.four_bit import FourBitFormat
from gossamer.training.models.formats.weight_format import WeightFormat

type BaseDtype = Literal["fp32", "bf16", "fp16", "int8", "nf4"]
"""The dtype or the format of the frozen base model under adapters."""

type BaseSetting = Literal["auto", "fp32", "bf16", "8bit", "4bit"]

FLOATS: dict[BaseDtype, torch.dtype] = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}

FORMATS: dict[BaseDtype, type[WeightFormat]] = {"int8": EightBitFormat, "nf4": FourBitFormat}
"""The most accurate comes first."""

SMALLEST = min(FORMATS, key=lambda name: FORMATS[name].bytes_per_value)


class StoredFormat(NamedTuple):
    """How a checkpoint is quantized, if it can be held as it is stored."""

    dtype: BaseDtype
    bytes_per_value: float
    skipped: Sequence[object]
    """The names of the modules that it leaves unquantized."""


def stored_format(config: str) -> StoredFormat | None:
    """``config`` is the text of a config.json."""
    if not (fields := bitsandbytes_fields(config)):
        return None
    skipped = fields.get("llm_int8_skip_modules")
    size = FourBitFormat.stored_bytes_per_value(fields)
    return StoredFormat("nf4", size, skipped if isinstance(skipped, list) else [])


def speeds_on(machine: DeviceCapabilities) -> dict[BaseDtype, float]:
    """Return the formats that may be chosen for ``machine``, with their speeds relative to a plain product."""
    suitable = (name for name, kind in FORMATS.items() if kind.suits(machine))
    return {name: speed_of(name, machine.rates) for name in suitable if machine.rates.formats.get(name) != 0}


def speed_of(dtype: BaseDtype, rates: Rates) -> float:
    return (rates.formats.get(dtype) or FORMATS[dtype].typical_speed) if dtype in FORMATS else 1.0


def setting_of(dtype: BaseDtype) -> BaseSetting:
    """Return the value of ``base_precision`` that selects ``dtype``."""
    return cast("BaseSetting", FORMATS[dtype].setting if dtype in FORMATS else dtype)


def dtype_of(setting: str) -> BaseDtype | None:
    """Return what a value of ``base_precision`` selects, or None for ``auto``."""
    dtypes: dict[str, BaseDtype] = {setting_of(each): each for each in (*FLOATS, *FORMATS)}
    return dtypes.get(setting)


def label_of(dtype: BaseDtype) -> str:
    return FORMATS[dtype].label if dtype in FORMATS else dtype


def plain_dtype(dtype: BaseDtype, device_type: str) -> torch.dtype:
    """Return the dtype of the weights that are not quantized."""
    return FORMATS[dtype].plain_dtype(device_type) if dtype in FORMATS else FLOATS[dtype]
