"""Estimates the speed of a LoRA step on graphics cards from its operators, traced on fake tensors.

Each operator takes the longer of two times: that of its arithmetic and that of its memory traffic (a roofline model).
The rates are assumptions, and caches and the cost of launching kernels are ignored, so this is no measurement. The
spec is the one that ``gossamer train new`` writes for GPUs, and the plan is the planner's. The trace has the
CPU's operators and autocast rules, and each row is one document. The figures are deterministic.

Usage: ``python -m benchmarks.throughput.roofline [--plain] [--tokens 512 | --continued-pretraining]``
"""

import argparse
import json
from collections import Counter
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.memory import cards
from benchmarks.memory.fake_trace import traced_peak, with_one_pass
from benchmarks.memory.models import MODELS, continued_pretraining_spec, workload_for
from gossamer.training.inner.optimizers import Whitened, build_optimizer
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.inner.step_cost import COMPILED_TRAFFIC_SHARE
from gossamer.training.inner.whitening import REFRESH_STEPS
from gossamer.training.layout import ParameterLayout
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora, token_deltas
from gossamer.training.replay.budget import time_factor
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec

PRODUCT_SHARE, ATTENTION_SHARE, BANDWIDTH_SHARE = 0.9, 0.4, 0.85
"""The assumed shares of a card's peak rates. Attention gets no credit for skipping the scores of later tokens."""

EIGH_OPERATIONS, FP64_SHARE = 100, 1 / 64
"""The assumed operations of Jacobi's method per cubed size, and the fp64 rate as a share of the fp32 rate."""

WITHOUT_TRAFFIC = ("prim.", "empty", "_unsafe_view", "_local_scalar")


@dataclass(frozen=True, slots=True)
class Card:
    name: str
    size_gb: int
    operations_per_s: float
    """The peak rate of dense bf16 products with fp32 sums."""
    bytes_per_s: float
    fp32_operations_per_s: float


RTX_4090 = Card("RTX 4090", 24, 165e12, 1008e9, 82.6e12)
RTX_3060 = Card("RTX 3060", 12, 25.5e12, 360e9, 12.7e12)
CASES = [(name, card) for card in (RTX_4090, RTX_3060) for name in ("Llama-3.1-8B", "Qwen3-8B")]
CONTINUED_PRETRAINING = [("Qwen3-8B", RTX_4090), ("Qwen3-4B", RTX_3060)]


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
            kind, arithmetic_s = _arithmetic(operator, args, self._card)
            written = args[0] if "_foreach" in name and not result else result
            traffic = _bytes_of(result if "embedding" in name else (args, written)) / BANDWIDTH_SHARE
            self.seconds[kind] += max(arithmetic_s, traffic / self._card.bytes_per_s)
            self.kernels += 1
        return result


def _arithmetic(operator: Any, args: Any, card: Card) -> tuple[str, float]:
    """Return the kind of an operator, and the seconds that its floating-point operations take."""
    aten = torch.ops.aten
    if operator.overloadpacket in (aten.mm, aten.addmm, aten.addmm_):
        left, right = args[-2:]
        return "products", 2 * left.numel() * right.shape[1] / PRODUCT_SHARE / card.operations_per_s
    if operator.overloadpacket in (aten.bmm, aten.baddbmm, aten.baddbmm_):
        left, right = args[-2:]
        rate = card.fp32_operations_per_s if left.dtype == torch.float32 else card.operations_per_s
        return "products", 2 * left.numel() * right.shape[2] / PRODUCT_SHARE / rate
    if operator.overloadpacket is aten._linalg_eigh:
        operations = EIGH_OPERATIONS * args[0].numel() * args[0].shape[-1]
        return "other", operations / FP64_SHARE / card.fp32_operations_per_s
    if "attention" in str(operator):
        products = 5 if "backward" in str(operator) else 2
        return "attention", 2 * products * args[0].numel() * args[0].shape[
            2
        ] / ATTENTION_SHARE / card.operations_per_s
    return "dequantizing" if "dequantize" in str(operator) else "other", 0.0


def _bytes_of(values: Any) -> int:
    tensors = (each for each in tree_leaves(values) if isinstance(each, Tensor))
    return sum(min(each.nbytes, each.untyped_storage().nbytes()) for each in tensors)


def default_spec(tokens: int) -> RunSpec:
    model = HuggingFaceSpec(
        context=min(tokens, defaults.tuning_context(None, accelerated=True)), lora=LoraSpec()
    )
    return defaults.fine_tuning_run(
        "roofline", model=model, source="text", parameters=0, accelerated=True, gpu_tokens=tokens
    )


def optimizer_cost(config: dict[str, Any], spec: RunSpec, card: Card) -> tuple[float, int]:
    """Return the seconds and the kernels of an average step of the optimizer alone."""
    assert spec.lora is not None
    model = huggingface.build(json.dumps(config), torch.device("meta"))
    lora.add_adapters(model, spec.lora, seed=0)
    if spec.lora.row_ids:
        token_deltas.add_deltas(model, spec.lora.row_ids)
    layout = ParameterLayout.of(model, 1)
    with FakeTensorMode():
        optimizer = build_optimizer(
            spec.optimizer, layout, torch.zeros(layout.total), torch.zeros(layout.total)
        )
        optimizer.resume(REFRESH_STEPS)
        with Roofline(card) as roofline:
            for _ in range(REFRESH_STEPS):
                optimizer.take_step(spec.optimizer.learning_rate)
    return sum(roofline.seconds.values()) / REFRESH_STEPS, roofline.kernels // REFRESH_STEPS


def estimate(config: dict[str, Any], card: Card, preferences: Preferences, spec: RunSpec) -> str:
    """Trace one pass, and multiply. That counts the clipping of the gradient too often, which costs about 1%."""
    roofline = Roofline(card)
    work = workload_for(config, spec)
    plan = plan_memory(cards.card(card.size_gb), work, preferences)
    one_pass = with_one_pass(spec, plan)
    with mock.patch.object(Whitened, "take_step"):  # Its first step costs more than an average one.
        peak = traced_peak(config, one_pass, plan, roofline)
    passes = work.step_rows / one_pass.train.batch
    roofline.seconds = {kind: passes * seconds for kind, seconds in roofline.seconds.items()}
    roofline.kernels = round(passes * roofline.kernels)
    model_s = sum(roofline.seconds.values())
    optimizer_s, optimizer_kernels = optimizer_cost(config, spec, card)
    roofline.seconds["optimizer"] = optimizer_s
    roofline.kernels += optimizer_kernels
    total_s, layers = sum(roofline.seconds.values()), len(work.layers)
    shares = ", ".join(
        f"{kind} {seconds / total_s:.0%}" for kind, seconds in sorted(roofline.seconds.items())
    )
    tokens = work.step_rows * work.context
    compiled = tokens / (total_s - (1 - COMPILED_TRAFFIC_SHARE) * roofline.seconds["other"])
    return (
        f"{tokens / total_s:,.0f} tokens/s ({shares}), {compiled:,.0f} compiled,"
        f" at least {compiled / time_factor(spec.replay_share):,.0f} of the data beside any replay,"
        f" {roofline.kernels:,} kernels,"
        f" {peak / cards.GIB:.1f} GiB; {plan.base_dtype},"
        f" {plan.rows} of {work.batch} x {work.context:,} tokens at once,"
        f" {plan.checkpointed_layers(layers)} of {layers} layers checkpointed;"
        f" the optimizer adds {1e3 * optimizer_s:.1f} ms ({optimizer_s / model_s:.1%}) in {optimizer_kernels} kernels"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plain", action="store_true", help="estimate the step without fast paths")
    job = parser.add_mutually_exclusive_group()
    job.add_argument("--tokens", type=int, default=512, help="tokens per step")
    job.add_argument(
        "--continued-pretraining",
        action="store_true",
        help="estimate the plan for a billion tokens of plain text",
    )
    arguments = parser.parse_args()
    preferences = Preferences(fast_paths=not arguments.plain)
    is_pretraining = arguments.continued_pretraining
    for name, card in CONTINUED_PRETRAINING if is_pretraining else CASES:
        config = MODELS[name]
        spec = continued_pretraining_spec(config) if is_pretraining else default_spec(arguments.tokens)
        print(f"{name} on an {card.name}: {estimate(config, card, preferences, spec)}", flush=True)


if __name__ == "__main__":
    main()
