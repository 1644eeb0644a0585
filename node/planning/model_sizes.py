"""What a member needs to pretrain a model, and which model is small enough for this machine."""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.base.footprints import training_footprint
from gossamer.node.estimates.member_needs import MemberNeeds
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.formats.table import SMALLEST
from gossamer.training.models.sized_model import shape_for
from gossamer.training.spec.models import PARAMETERS_MAX
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sizes import size_text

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
"""Suggestions for ``--full``, largest first."""
_SIZES_IN_MILLIONS = (1700, 1000, 600, 360, 200, 135, 70, 30, 20, 10, 3, 1)
"""Suggestions for ``--from-scratch``."""


def describe_shape(work: Workload) -> str:
    return (
        f"a Qwen3 of depth {len(work.layers)} and width {work.width:,};"
        f" its embeddings are {work.other.total / work.parameters:.0%} of the parameters"
    )


def member_needs(spec: RunSpec, work: Workload, *, for_gpus: bool) -> MemberNeeds:
    """On a GPU, a frozen base model is taken to have the smallest format."""
    smallest = (
        MemoryPlan(SMALLEST, "bf16", rows=1, checkpoint_activations=True)
        if for_gpus and work.frozen
        else None
    )
    footprint = training_footprint(spec, work, "cuda" if for_gpus else "cpu", smallest)
    return MemberNeeds.of(spec, footprint, BASE_BYTES_PER_VALUE * work.parameters)


@dataclass(frozen=True, slots=True)
class FasterModel:
    option: str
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
    option = next((option for option, _ in _smaller_models(spec, work, config)), None)
    fix = f"choose a size that fits: {option}" if option else "use a machine with more memory"
    return [fix] if spec.is_from_scratch else [fix, "or train LoRA adapters instead of --full"]


def faster_model(spec: RunSpec, work: Workload, duration_s: float, config: NodeConfig) -> FasterModel | None:
    """Return the largest model that reads as many tokens per parameter within LONG_S, or else the smallest."""
    found = None
    for option, smaller in _smaller_models(spec, work, config) if duration_s > LONG_S else ():
        found = FasterModel(
            option, duration_s * smaller.active * smaller.parameters / (work.active * work.parameters)
        )
        if found.duration_s <= LONG_S:
            break
    return found


def _smaller_models(spec: RunSpec, work: Workload, config: NodeConfig) -> Iterator[tuple[str, Workload]]:
    """Yield those that fit in this machine's memory."""
    machine = detect_capabilities(resolve_device(config.device))
    for option, fields in _new_models(work) if spec.is_from_scratch else _published_models():
        other = workload_of(spec, json.dumps(fields | {"max_position_embeddings": work.context}))
        if other and other.parameters < work.parameters:
            with contextlib.suppress(FitError):
                plan_within_settings(config, spec, other, machine)
                yield option, other


def _new_models(work: Workload) -> Iterator[tuple[str, dict[str, Any]]]:
    with contextlib.suppress(PretrainedError):  # The remaining sizes are too small for the vocabulary.
        for millions in _SIZES_IN_MILLIONS:
            size = millions * 10**6
            yield f"--size {size_text(size)}", shape_for(size, work.vocabulary).config()


def _published_models() -> Iterator[tuple[str, dict[str, Any]]]:
    for name, (family, sizes) in _MODELS.items():
        yield f"--model {name}", family | dict(zip(_KEYS, sizes, strict=True))
