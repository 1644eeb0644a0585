"""Compares the trainer's speed on one device with a well-tuned plain PyTorch loop.

Both train an untrained GPT-2 on the same batches, with the same dtypes, micro-batches and gradient clipping. The
plain loop uses fused AdamW, GradScaler under fp16, and peft for adapters. Its batches are on the device before the
clock starts, and it waits for the device only at the end. Nothing is downloaded.
"""

import contextlib
import gc
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
import trio
from msgspec import UNSET
from torch import Tensor
from torch.nn import functional as F

from benchmarks.quality.untrained_model import Shape, model_folder
from gossamer.node.base.base import spec_based_on
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.execution import micro_batches
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.precision import HALF_DTYPES
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec

GPT2 = Shape(vocabulary=50_304, context=1024, width=768, layers=12, tokenizer_bytes=1 << 20)
WARM_UP_STEPS = 3
TEXT_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Comparison:
    plan: MemoryPlan
    trainer: list[float]
    """Tokens per second in each round."""
    plain_loop: list[float]


def compare(device_name: str, shape: Shape, *, adapters: bool, rounds: int, steps: int) -> Comparison:
    """Time ``steps`` steps of each, alternately. Only one model is in memory at a time."""
    base = model_folder(shape, seed=0)
    pretrained = Pretrained.read(base)
    model = HuggingFaceSpec(lora=LoraSpec() if adapters else UNSET, context=shape.context)
    spec = fine_tuning_run("throughput", model=model, source="text", parameters=1, accelerated=True)
    spec = trio.run(spec_based_on, spec, base)
    plan = plan_execution(NodeConfig(device=device_name), spec, pretrained.config)
    assert plan is not None
    device, tokens = resolve_device(device_name), steps * spec.train.batch * shape.context
    result = Comparison(plan, [], [])
    with tempfile.TemporaryDirectory() as folder:
        data = _write_text(Path(folder))
        for _ in range(rounds):
            trainer = Trainer.build(spec, data, device=device_name, plan=plan, folder=base)
            batches = [trainer.task.batch(number) for number in range(max(steps, WARM_UP_STEPS))]
            result.trainer.append(tokens / _seconds(trainer.run_slice, steps))
            del trainer
            gc.collect()
            result.plain_loop.append(tokens / _seconds(_plain_loop(spec, plan, base, device, batches), steps))
            gc.collect()
    return result


def _write_text(folder: Path) -> DataLocation:
    """Write one long document, so that every token has a target and neither side can skip any logits."""
    lines = (f"{number} is one more than {number - 1}.\n" for number in range(TEXT_BYTES // 30))
    (folder / "text.txt").write_text("".join(lines))
    return DataLocation(folder / "text.txt", cache=folder / "tokens")


def _seconds(train: Callable[[int], object], steps: int) -> float:
    """``train`` must wait for the device before it returns."""
    train(WARM_UP_STEPS)
    began_s = time.perf_counter()
    train(steps)
    return time.perf_counter() - began_s


def _plain_model(spec: RunSpec, plan: MemoryPlan, base: Path, device: torch.device) -> Any:
    assert isinstance(spec.model, HuggingFaceSpec)
    dtype = {"fp32": torch.float32, **HALF_DTYPES}[plan.base_dtype]
    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=dtype).to(device).train()
    if plan.checkpoint_activations:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    if (lora := spec.model.lora) is UNSET:
        return model
    config = peft.LoraConfig(
        r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear", fan_in_fan_out=True
    )
    return peft.get_peft_model(model, config)


def _plain_loop(
    spec: RunSpec, plan: MemoryPlan, base: Path, device: torch.device, batches: list[Batch]
) -> Callable[[int], float]:
    model = _plain_model(spec, plan, base, device)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=spec.optimizer.learning_rate, fused=True)
    scaler = torch.amp.GradScaler(device.type, enabled=plan.autocast == "fp16")

    def loss_of(tokens: Tensor, targets: Tensor) -> Tensor:
        half = plan.autocast
        with torch.autocast(device.type, HALF_DTYPES[half]) if half else contextlib.nullcontext():
            logits = model(input_ids=tokens, use_cache=False).logits
        return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())

    def train(steps: int) -> float:
        for batch in batches[:steps]:
            for inputs, targets in micro_batches(batch, plan.rows):
                scaler.scale(
                    loss_of(inputs.tokens.to(device), targets.to(device)) * (len(targets) / spec.train.batch)
                ).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(trained, spec.optimizer.clip_norm)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        return float(trained[0].detach().sum())

    return train
