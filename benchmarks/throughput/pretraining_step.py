"""Times a pretraining step on a real device, eager and compiled, beside the planner's estimates.

The weights are random, and the documents are about as long as those of web text. Nothing is downloaded.
"""

from __future__ import annotations

import json
import random
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace

from benchmarks.memory.cards import GIB
from benchmarks.quality.untrained_model import TINY, model_folder
from benchmarks.throughput.pretraining_estimate import SizedRun
from gossamer.node.base.execution_plan import measure_cost
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.devices.speed import median_s
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.planner import plan_memory
from gossamer.training.inner.precision import HALF_DTYPES
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.forward.packed_attention import Kernel, checked_kernel, kernels_for
from gossamer.training.models.pretrained import Pretrained

DOCUMENTS = 400


def report(device: torch.device, run: SizedRun) -> Iterator[str]:
    """Yield each line as soon as it is known. Raises FitError, and RuntimeError if compilation fails."""
    machine = detect_capabilities(device)
    work = run.work
    plan = plan_memory(machine, work)
    yield plan.summary

    def measured(trainer: Trainer, *, is_compiled: bool) -> str:
        cost, _ = measure_cost(work, plan, device, None, is_compiled=is_compiled)
        if device.type == "cuda":
            torch.cuda.reset_peak_memory_stats(device)
        step_s = median_s(lambda: trainer.run_slice(1), 0.0)
        if trainer.compilation.is_on != is_compiled:
            raise RuntimeError("a compiled step failed")
        return (
            f"{cost.tokens / step_s:,.0f} tokens/s (estimated {cost.tokens / cost.total_s:,.0f}),"
            f" peak memory {_peak_memory(device)} (estimated {memory_needed(machine, work, plan) / GIB:.1f} GiB)"
        )

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        trainer = _trainer(run, plan, device, Path(folder))
        yield f"eager: {measured(trainer, is_compiled=False)}"
        expected = next(iter(kernels_for(device)), None)
        yield f"attention: {_name_of(_kernel_of(trainer))} (expected {_name_of(expected)})"
        if obstacle := compiler_obstacle(device):
            yield "; ".join(filter(None, [f"not compiled: {obstacle.why}", obstacle.fix]))
        elif reason := trainer.compile(only_if_faster=False):
            raise RuntimeError(f"not compiled: {reason}")
        else:
            yield f"compiled: {measured(trainer, is_compiled=True)}"


def _trainer(run: SizedRun, plan: MemoryPlan, device: torch.device, folder: Path) -> Trainer:
    work = run.work
    small = Pretrained.read(model_folder(TINY, seed=0))
    pretrained = Pretrained(json.dumps(run.config), small.tokenizer, small.extra_files)
    model = replace(run.spec.model, files="0" * 64, files_bytes=1, parameters=work.parameters)
    data = _write_documents(folder, work.context)
    return Trainer.build(
        replace(run.spec, model=model), data, device=str(device), plan=plan, pretrained=pretrained
    )


def _write_documents(folder: Path, context: int) -> DataLocation:
    """A digit is about one token, and the average document fills half of the context."""
    rng = random.Random(0)
    lengths = [8 + int(rng.expovariate(2 / context)) for _ in range(DOCUMENTS)]
    records = ({"text": "".join(rng.choices("0123456789", k=length))} for length in lengths)
    file = folder / "documents.jsonl"
    file.write_text("".join(json.dumps(record) + "\n" for record in records), encoding="utf-8")
    return DataLocation(file, cache=folder / "tokens")


def _peak_memory(device: torch.device) -> str:
    if device.type == "cuda":
        return f"{torch.cuda.max_memory_allocated(device) / GIB:.1f} GiB"
    if device.type == "mps":  # It records no peak, but keeps what it has allocated.
        return f"{torch.mps.driver_allocated_memory() / GIB:.1f} GiB"
    return "unknown"


def _kernel_of(trainer: Trainer) -> Kernel | None:
    model: Any = trainer.task.model
    if not model.forward.is_unmasked:
        return None
    config = model.config
    keys = (config.num_key_value_heads, config.head_dim)
    dtype = HALF_DTYPES[trainer.precision.dtype] if trainer.precision.dtype else torch.float32
    return checked_kernel(model.device, dtype, ((config.num_attention_heads, config.head_dim), keys, keys))


def _name_of(kernel: Kernel | None) -> str:
    return kernel.__name__ if kernel else "a dense mask"
