"""Chooses how a model that is loaded only for chatting or scoring is held in memory. The planner says what fits."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog
import torch

from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner.execution import streaming_of
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import Preferences, fast_half_dtype, plan_memory
from gossamer.training.inner.workload import frozen_workload
from gossamer.training.models.formats.format_check import works_on
from gossamer.training.models.formats.table import FORMATS, BaseDtype, setting_of, speeds_on
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.loading.pretrained_weights import stored_dtype
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import FrozenBase

WEIGHTS_SHARE = 0.9
"""The planner is offered this share of the free memory. The rest is for the key-value cache and activations."""

log = structlog.get_logger()


def frozen_base_on(
    device: torch.device, model: Pretrained, folder: Path, dtype: BaseDtype | None, may_quantize: bool = True
) -> FrozenBase:
    """Use ``dtype`` if it works, or else the best one that fits, streamed if necessary. Raises GossamerError."""
    machine, work = (
        detect_capabilities(device),
        frozen_workload(inspect_config(model.config, 1), model.config, 1),
    )
    # Adapters may need the embeddings on the device.
    work = replace(work, tables=max(0, work.tables - work.vocabulary * work.width))
    offered = replace(machine, memory=int(WEIGHTS_SHARE * machine.memory))
    half: BaseDtype = fast_half_dtype(machine, work) or "bf16"
    is_exact = machine.fast_bf16 and stored_dtype(model.weights_in(folder)) == torch.bfloat16
    formats = list(speeds_on(machine)) if may_quantize else []
    # From disk, every token would quantize the layers again, and a CPU emulates bf16 more slowly than it converts it.
    forms: list[tuple[BaseDtype, str | None]] = [
        *((each, None) for each in (half if is_exact else "fp32", half, *formats)),
        *((each, "ram") for each in reversed(formats)),
        ("fp32" if machine.device == "cpu" and not machine.fast_bf16 else half, "any"),
    ]

    def works(each: BaseDtype) -> bool:
        return each not in FORMATS or bool(work.stored) or works_on(each, device)

    if (dtype := dtype or (work.stored.dtype if work.stored else None)) and works(dtype):
        forms = [(dtype, "any")]
    for each, source in forms:
        with suppress(FitError):
            settings = Preferences(base_precision=setting_of(each), allow_half=False, forward_only=True)
            plan = plan_memory(offered, work, settings)
            if source in (plan.stream_from, "any") and works(each):
                if plan.stream_from:
                    log.warning(
                        "the model does not fit in memory, so it will be slow: each pass reads some of its layers from"
                        f" {'RAM' if plan.stream_from == 'ram' else 'disk'}"
                    )
                return FrozenBase(each, streaming_of(plan))
    raise FitError(
        f"the model does not fit in the memory of {machine.device}",
        why=f"even with streamed layers it needs more than the {machine.memory / 1e9:.3g} GB that are free",
        fix=["close other programs", "" if machine.device == "cpu" else "or pass --device cpu"],
    )
