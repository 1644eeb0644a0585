"""What a member needs to train all weights of a model, and which well-known model is small enough for this machine."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass

from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.base.footprints import training_footprint
from gossamer.node.home.config import NodeConfig
from gossamer.node.member_needs import MemberNeeds
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory_plan import FitError
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.spec.models import PARAMETERS_MAX
from gossamer.training.spec.run_spec import RunSpec

BASE_BYTES_PER_VALUE = 2
LONG_S = 30 * 86_400
"""For a run from scratch that takes this machine longer, a smaller model is suggested."""

_SMOL = {
    "model_type": "llama",
    "architectures": ["LlamaForCausalLM"],
    "vocab_size": 49_152,
    "tie_word_embeddings": True,
}
_PYTHIA = {"model_type": "gpt_neox", "architectures": ["GPTNeoXForCausalLM"], "vocab_size": 50_304}
_KEYS = (
    "num_hidden_layers",
    "hidden_size",
    "intermediate_size",
    "num_attention_heads",
    "num_key_value_heads",
)
_MODELS = {
    "HuggingFaceTB/SmolLM2-1.7B": (_SMOL, (24, 2048, 8192, 32, 32)),
    "HuggingFaceTB/SmolLM2-360M": (_SMOL, (32, 960, 2560, 15, 5)),
    "HuggingFaceTB/SmolLM2-135M": (_SMOL, (30, 576, 1536, 9, 3)),
    "EleutherAI/pythia-70m": (_PYTHIA, (6, 512, 2048, 8, 8)),
    "EleutherAI/pythia-14m": (_PYTHIA, (6, 128, 512, 4, 4)),
}
"""Largest first."""


def member_needs(spec: RunSpec, work: Workload, *, for_gpus: bool) -> MemberNeeds:
    footprint = training_footprint(spec, work, "cuda" if for_gpus else "cpu")
    return MemberNeeds.of(spec, footprint, BASE_BYTES_PER_VALUE * work.parameters)


@dataclass(frozen=True, slots=True)
class FasterModel:
    name: str
    duration_s: float


def check_not_too_large(spec: RunSpec, work: Workload, config: NodeConfig) -> None:
    """Raise FitError if no run can train that many weights."""
    if work.trained > PARAMETERS_MAX:
        raise FitError(
            f"this model is too large to train all of its {work.trained:,} parameters",
            why=f"they are sent to every member, and the limit is {PARAMETERS_MAX:,}",
            fix=smaller_model_fixes(spec, work, config),
        )


def smaller_model_fixes(spec: RunSpec, work: Workload, config: NodeConfig) -> list[str]:
    name = next((name for name, _ in _smaller_models(spec, work, config)), None)
    fix = f"choose a size that fits: --model {name}" if name else "use a machine with more memory"
    return [fix] if spec.is_from_scratch else [fix, "or train LoRA adapters instead of --full"]


def faster_model(spec: RunSpec, work: Workload, duration_s: float, config: NodeConfig) -> FasterModel | None:
    """Return the largest model that reads as many tokens per parameter within LONG_S, or else the smallest."""
    found = None
    for name, smaller in _smaller_models(spec, work, config) if duration_s > LONG_S else ():
        found = FasterModel(
            name, duration_s * smaller.active * smaller.parameters / (work.active * work.parameters)
        )
        if found.duration_s <= LONG_S:
            break
    return found


def _smaller_models(spec: RunSpec, work: Workload, config: NodeConfig) -> Iterator[tuple[str, Workload]]:
    """Yield those that fit in this machine's memory."""
    machine = detect_capabilities(resolve_device(config.device))
    for name, (family, sizes) in _MODELS.items():
        fields = family | dict(zip(_KEYS, sizes, strict=True)) | {"max_position_embeddings": work.context}
        other = workload_of(spec, json.dumps(fields))
        if other and other.parameters < work.parameters:
            with contextlib.suppress(FitError):
                plan_within_settings(config, spec, other, machine)
                yield name, other
