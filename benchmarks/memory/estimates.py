"""Compares the planner's memory estimates with the peak of a step and an evaluation, traced on fake tensors.

Each model is traced at full size, with the plans that it gets on several cards. The figures are deterministic.

Usage: ``python -m benchmarks.memory.estimates [--continued-pretraining]``
"""

import argparse
import sys
from dataclasses import replace
from typing import Any

from benchmarks.memory.cards import GIB, card
from benchmarks.memory.fake_trace import traced_peak, with_one_pass
from benchmarks.memory.models import (
    FOUR_BIT,
    MODELS,
    SMOLLM2_360M,
    continued_pretraining_spec,
    spec_of,
    workload_for,
)
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.planner import plan_memory
from gossamer.training.spec.run_spec import RunSpec

RATIO_MIN, RATIO_MAX = 1.0, 1.15

CASES: list[tuple[str, dict[str, Any], tuple[int, ...]]] = [
    ("Qwen3-8B", {}, (8, 12, 24)),
    ("Llama-3.1-8B", {}, (8, 12, 24)),
    ("Qwen3-30B-A3B", {}, (8, 80)),
    ("Llama-3.1-70B", {}, (24,)),
    ("Llama-3.1-70B", FOUR_BIT, (16, 80)),
]
"""The model, changes to its config, and the sizes of the cards in GB."""

CONTINUED_PRETRAINING = [("Qwen3-8B", 24), ("Qwen3-4B", 12)]
"""The models whose adapters and trained rows read a billion tokens, and the sizes of their cards in GB."""


def compare(name: str, config: dict[str, Any], spec: RunSpec, size_gb: int) -> bool:
    """Print the estimate and the traced peak, and return whether their ratio is within bounds."""
    machine = card(size_gb)
    work = workload_for(config, spec)
    plan = plan_memory(machine, work)
    estimate = memory_needed(machine, work, plan)
    # The device holds the same tensors wherever the layers come from.
    from_disk = replace(plan, stream_from=plan.stream_from and "disk")
    traced = traced_peak(config, with_one_pass(spec, plan), from_disk)
    is_met = RATIO_MIN <= estimate / traced <= RATIO_MAX
    form = f"{plan.base_dtype}, {f'from {plan.stream_from}' if plan.stream_from else 'resident'}"
    print(
        f"{name:<14} {size_gb:>2} GB  {form:<16} estimate {estimate / GIB:5.2f} GiB  traced {traced / GIB:5.2f} GiB"
        f"  ratio {estimate / traced:.3f}  bound {RATIO_MIN:g} .. {RATIO_MAX:g}  {'met' if is_met else 'MISSED'}",
        flush=True,
    )
    return is_met


def compare_fine_tunes() -> list[bool]:
    results = [
        compare(name, MODELS[name] | changes, spec_of(whitened=True), size)
        for name, changes, sizes in CASES
        for size in sizes
    ]
    results.append(compare("SmolLM2-360M", SMOLLM2_360M, spec_of(context=2048, batch=8, rank=None), 12))
    return results


def compare_continued_pretraining() -> list[bool]:
    print("Continued pretraining on a billion tokens:")
    return [
        compare(name, MODELS[name], continued_pretraining_spec(MODELS[name]), size)
        for name, size in CONTINUED_PRETRAINING
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--continued-pretraining", action="store_true", help="trace only continued pretraining"
    )
    results = [] if parser.parse_args().continued_pretraining else compare_fine_tunes()
    results += compare_continued_pretraining()
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
