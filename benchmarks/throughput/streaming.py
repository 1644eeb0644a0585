"""Compares the speed of LoRA training with streamed and with resident layers, on a model that also fits.

    python -m benchmarks.throughput.streaming [--device cuda]

Steps have the size that ``train new`` gives them, and the planner chooses the tokens per pass. Every layer is streamed,
and the resident model uses activation checkpointing. The arms take turns, one step each. For a cold disk, the files are
dropped from the page cache after every layer, which needs Linux and a temporary folder on a real disk.
"""

import argparse
import logging
import os
import shutil
import statistics
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import structlog
import trio

from benchmarks.harness import Figure, ratios
from benchmarks.throughput.random_llama import LlamaShape, write_llama, write_text
from gossamer.node.base.base import spec_based_on
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.loading import stream_of
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec

SHAPE = LlamaShape(vocabulary=2048, width=1024, mlp_width=4096, layers=12, heads=8, key_value_heads=2)
CONTEXT = 128

RESIDENT, FROM_RAM, FROM_CACHE, FROM_COLD_DISK = "resident", "RAM", "the page cache", "a cold disk"
TARGETS = {FROM_RAM: 0.9, FROM_CACHE: 0.9, FROM_COLD_DISK: 0.8}


@dataclass(frozen=True, slots=True)
class Comparison:
    tokens_per_pass: int
    tokens_per_s: dict[str, list[float]]
    """By arm, for each round."""
    disk_bytes_per_step: float
    """What the cold arm read from the disk itself, according to the kernel."""

    def figures(self) -> list[Figure]:
        resident = self.tokens_per_s[RESIDENT]
        return [
            Figure(
                f"streamed from {arm}, relative to resident", "times", ratios(speeds, resident), TARGETS[arm]
            )
            for arm, speeds in self.tokens_per_s.items()
            if arm != RESIDENT
        ]


def compare(device: str, shape: LlamaShape, *, rounds: int) -> Comparison:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_llama(folder / "base", shape)
        model, is_gpu = (
            HuggingFaceSpec(lora=LoraSpec(), context=CONTEXT),
            resolve_device(device).type != "cpu",
        )
        spec = fine_tuning_run("streaming", model=model, source="text", parameters=1, accelerated=is_gpu)
        spec = trio.run(spec_based_on, spec, folder / "base")
        config = NodeConfig(device=device, base_streaming="disk", base_path=folder / "base")
        plan = plan_execution(config, spec, Pretrained.read(folder / "base").config)
        assert plan is not None
        trainers = _trainers(spec, replace(plan, resident_layers=0), device, folder)

        speeds: dict[str, list[float]] = {arm: [] for arm in trainers}
        for trainer in trainers.values():
            trainer.run_slice(1)
        disk_bytes = _disk_bytes()
        for _ in range(rounds):
            for arm, trainer in trainers.items():
                start_s = time.perf_counter()
                tokens = trainer.run_slice(1).tokens
                speeds[arm].append(tokens / (time.perf_counter() - start_s))
        return Comparison(
            (plan.pass_rows or spec.train.batch) * CONTEXT, speeds, (_disk_bytes() - disk_bytes) / rounds
        )


def _trainers(spec: RunSpec, plan: MemoryPlan, device: str, folder: Path) -> dict[str, Trainer]:
    data, base = DataLocation(write_text(folder / "text.txt"), cache=folder / "tokens"), folder / "base"
    trainers = {
        RESIDENT: Trainer.build(spec, data, device=device, plan=replace(plan, stream_from=None), folder=base),
        FROM_RAM: Trainer.build(
            spec, data, device=device, plan=replace(plan, stream_from="ram"), folder=base
        ),
        FROM_CACHE: Trainer.build(spec, data, device=device, plan=plan, folder=base),
    }
    if hasattr(os, "posix_fadvise"):
        # It needs a copy, because pages that the resident model has mapped cannot be dropped.
        trainers[FROM_COLD_DISK] = Trainer.build(
            spec, data, device=device, plan=plan, folder=shutil.copytree(base, folder / "cold")
        )
        _keep_cold(trainers[FROM_COLD_DISK])
    return trainers


def _keep_cold(trainer: Trainer) -> None:
    stream = stream_of(trainer.task.model)
    assert stream is not None
    reader: Any = stream.reader
    read, descriptors = reader.read, [file.descriptor for file in reader.checkpoint.files]
    for descriptor in descriptors:
        os.fsync(descriptor)  # Pages that are not written yet cannot be dropped.

    def read_cold(*arguments: Any) -> Any:
        for descriptor in descriptors:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return read(*arguments)

    reader.read = read_cold


def _disk_bytes() -> int:
    process = psutil.Process()
    return int(process.io_counters().read_bytes) if hasattr(process, "io_counters") else 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--device", default="auto")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    result = compare(arguments.device, SHAPE, rounds=arguments.rounds)
    print(
        f"{result.tokens_per_pass:,} tokens per pass; resident: {statistics.median(result.tokens_per_s[RESIDENT]):,.0f}"
        f" tokens/s; read from the disk: {result.disk_bytes_per_step / 1e6:,.0f} MB per cold step"
    )
    for figure in result.figures():
        print(figure.line())
    return int(not all(figure.met for figure in result.figures()))


if __name__ == "__main__":
    raise SystemExit(main())
