"""Estimates the speed of a LoRA step on graphics cards from its operators, traced on fake tensors.

Each operator takes the longer of two times: that of its arithmetic and that of its memory traffic (a roofline model).
The rates are assumptions, and caches and the cost of launching kernels are ignored, so this is no measurement. The
spec is the one that ``gossamer train new`` writes for one GPU, and the plan is the planner's. The trace has the
CPU's operators and autocast rules, and each row is one document. The figures are deterministic.

Usage: ``python -m benchmarks.throughput.roofline [--plain]``
"""

from __future__ import annotations

import argparse
from collections import Counter
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.memory import cards
from benchmarks.memory.fake_trace import traced_peak
from benchmarks.memory.models import MODELS, workload_for
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec

PRODUCT_SHARE, ATTENTION_SHARE, BANDWIDTH_SHARE = 0.9, 0.4, 0.85
"""The assumed shares of a card's peak rates. Attention gets no credit for skipping the scores of later tokens."""

WITHOUT_TRAFFIC = ("prim.", "empty", "_unsafe_view", "_local_scalar")


@dataclass(frozen=True, slots=True)
class Card:
    name: str
    size_gb: int
    operations_per_s: float
    """The peak rate of dense bf16 products with fp32 sums."""
    bytes_per_s: float


RTX_4090, RTX_3060 = Card("RTX 4090", 24, 165e12, 1008e9), Card("RTX 3060", 12, 25.5e12, 360e9)
CASES = [(name, card) for card in (RTX_4090, RTX_3060) for name in ("Llama-3.1-8B", "Qwen3-8B")]


class Roofline(TorchDispatchMode):
    def __init__(self, card: Card) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seconds: dict[str, float] = Counter()  # type: ignore[assignment]
        """By the kind of operator."""
        self.kernels = 0
        self._card = card

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = operator(*args, **(kwargs or {})), str(operator)
        if not operator.is_view and not any(word in name for word in WITHOUT_TRAFFIC):
            kind, operations = _arithmetic(operator, args)
            traffic = _bytes_of(result if "embedding" in name else (args, result)) / BANDWIDTH_SHARE
            self.seconds[kind] += max(
                operations / self._card.operations_per_s, traffic / self._card.bytes_per_s
            )
            self.kernels += 1
        return result


def _arithmetic(operator: Any, args: Any) -> tuple[str, float]:
    """Return the kind of an operator, and its floating-point operations divided by its share of the peak rate."""
    aten = torch.ops.aten
    if operator.overloadpacket in (aten.mm, aten.addmm, aten.addmm_):
        left, right = args[-2:]
        return "products", 2 * left.numel() * right.shape[1] / PRODUCT_SHARE
    if "attention" in str(operator):
        products = 5 if "backward" in str(operator) else 2
        return "attention", 2 * products * args[0].numel() * args[0].shape[2] / ATTENTION_SHARE
    return "other", 0.0


def _bytes_of(values: Any) -> int:
    tensors = (each for each in tree_leaves(values) if isinstance(each, Tensor))
    return sum(min(each.nbytes, each.untyped_storage().nbytes()) for each in tensors)


def default_spec() -> RunSpec:
    model = HuggingFaceSpec(context=defaults.tuning_context(None, accelerated=True), lora=LoraSpec())
    return defaults.fine_tuning_run("roofline", model=model, source="text", parameters=0, accelerated=True)


def estimate(config: dict[str, Any], card: Card, preferences: Preferences) -> str:
    spec, roofline = default_spec(), Roofline(card)
    work = workload_for(config, spec)
    plan = plan_memory(cards.card(card.size_gb), work, preferences)
    peak = traced_peak(config, spec, plan, roofline)
    total_s, layers = sum(roofline.seconds.values()), len(work.layers)
    shares = ", ".join(
        f"{kind} {seconds / total_s:.0%}" for kind, seconds in sorted(roofline.seconds.items())
    )
    return (
        f"{work.step_rows * work.context / total_s:,.0f} tokens/s ({shares}), {roofline.kernels:,} kernels,"
        f" {peak / cards.GIB:.1f} GiB; {plan.base_dtype},"
        f" {plan.rows} of {work.batch} x {work.context:,} tokens at once,"
        f" {plan.checkpointed_layers(layers)} of {layers} layers checkpointed"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plain", action="store_true", help="estimate the step without fast paths")
    preferences = Preferences(fast_paths=not parser.parse_args().plain)
    for name, card in CASES:
        print(f"{name} on an {card.name}: {estimate(MODELS[name], card, preferences)}", flush=True)


if __name__ == "__main__":
    main()
