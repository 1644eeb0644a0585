"""Common graphics cards, and the form in which a node holds large models on each."""

from dataclasses import replace

from benchmarks.memory.models import (
    FOUR_BIT,
    GEMMA_4_E2B,
    MODELS,
    SMOLLM2_360M,
    continued_pretraining_spec,
    spec_of,
    workload_for,
)
from gossamer.node.estimates.cards import CARDS
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import plan_memory
from gossamer.training.inner.workload import Workload
from gossamer.training.models.formats.table import label_of

GIB = 1 << 30
SIZES_GB = (8, 12, 16, 24)
FULLY_TUNED = {"SmolLM2-360M": SMOLLM2_360M, "Qwen3-0.6B": MODELS["Qwen3-0.6B"]}


def card(size_gb: int) -> DeviceCapabilities:
    return replace(CARDS["4090"], size_gb=size_gb).machine


def rows() -> list[list[str]]:
    jobs = {
        f"{name}, all weights": workload_for(config, spec_of(rank=None))
        for name, config in FULLY_TUNED.items()
    }
    jobs["Gemma 4 E2B"] = workload_for(GEMMA_4_E2B, spec_of(whitened=True))
    jobs |= {name: workload_for(config, spec_of(whitened=True)) for name, config in MODELS.items()}
    largest = MODELS["Llama-3.1-70B"] | FOUR_BIT
    jobs["Llama-3.1-70B, 4-bit checkpoint"] = workload_for(largest, spec_of(whitened=True))
    for name in ("Qwen3-4B", "Qwen3-8B"):
        spec = continued_pretraining_spec(MODELS[name])
        jobs[f"{name}, teaching"] = workload_for(MODELS[name], spec)
    cells = [["Model", *(f"{size} GB" for size in SIZES_GB)]]
    return cells + [[name, *(_cell(card(size), work) for size in SIZES_GB)] for name, work in jobs.items()]


def _cell(machine: DeviceCapabilities, work: Workload) -> str:
    try:
        plan = plan_memory(machine, work)
    except FitError:
        return "No"
    dtype = label_of(plan.base_dtype)
    if not plan.stream_from:
        return dtype
    share = 1 - plan.resident_layers / len(work.layers)
    return f"{dtype}, {share:.0%} from {'RAM' if plan.stream_from == 'ram' else 'disk'}"
