"""Compares the trainer with a plain loop of transformers, ``torch.optim.Muon`` and AdamW, on one CPU thread.

    python -m benchmarks.throughput.pretraining [--rounds 3] [--layers 30]

Both train all weights of SmolLM2-135M's architecture on the same sequences, first eagerly and then compiled. Each has
its own process with the node's allocator settings, and they take turns after every micro-batch. The text is one long
document, so the trainer gains nothing by skipping attention between documents.

Micro-batches and the optimizer's update are timed separately, in CPU seconds, and combined into a step of 32
micro-batches. torch's Muon is made to compute in fp32, like the trainer's, because most CPUs only emulate bf16.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from unittest import mock

import torch
import trio

from benchmarks.throughput.muon_loop import MuonLoop
from benchmarks.throughput.random_llama import SMOLLM2_135M, write_llama, write_text
from gossamer.node.base.base import spec_based_on
from gossamer.node.heap import keep_freed_memory, use_large_pages
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.tasks import member_task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.recipe_rules import LATEST
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec

CONTEXT, ACCUMULATE = 1024, 32
SPEC = f"""
name = "pretraining"
recipe = {LATEST}
model = {{ kind = "huggingface", context = {CONTEXT} }}
data = {{ source = "text" }}
train = {{ batch = 1, accumulate = {ACCUMULATE} }}
optimizer = {{ kind = "muon" }}
"""


class Ours:
    def __init__(self, spec: RunSpec, data: DataLocation, base: Path) -> None:
        self.trainer = Trainer.build(spec, data, device="cpu", plan=MemoryPlan("fp32", None, 1), folder=base)
        self.trainer.should_suspend = lambda: True

    def micro_batch(self) -> None:
        self.trainer.run_slice(1)

    def update(self) -> None:
        self.trainer._open_step.passes.clear()
        self.trainer.should_suspend = lambda: False
        self.trainer.run_slice(1)

    def compile(self) -> None:
        if reason := self.trainer.compile(only_if_faster=False):
            raise RuntimeError(reason)


class Plain:
    def __init__(self, spec: RunSpec, data: DataLocation, base: Path) -> None:
        task = member_task(spec, data, device="cpu", run=b"", peer="", folder=base)
        self._batches = [task.batch(number) for number in range(ACCUMULATE)]
        self._loop = MuonLoop(spec, base)

    def micro_batch(self) -> None:
        self._loop.backward(self._batches.pop(), ACCUMULATE * CONTEXT)

    def update(self) -> None:
        with mock.patch.object(torch.Tensor, "bfloat16", torch.Tensor.clone):
            self._loop.update()

    def compile(self) -> None:
        self._loop.model.compile()
        self.micro_batch()


@cache
def contestant(kind: type[Ours | Plain], folder: Path) -> Ours | Plain:
    torch.set_num_threads(1)
    keep_freed_memory()
    spec = trio.run(spec_based_on, parse_run_spec(SPEC), folder / "base")
    return kind(spec, DataLocation(folder / "text.txt", cache=folder / "tokens"), folder / "base")


def cpu_s(kind: type[Ours | Plain], folder: Path, method: str) -> float:
    work = getattr(contestant(kind, folder), method)
    before = sum(os.times()[:4])
    work()
    return sum(os.times()[:4]) - before


def compare(folder: Path, rounds: int) -> None:
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn) as first, ProcessPoolExecutor(1, spawn) as second:

        def measure(label: str, method: str, repeats: int = 1) -> list[float]:
            """Return the median times of the trainer and of the loop."""
            sides = (first, Ours), (second, Plain)
            pairs = [
                [pool.submit(cpu_s, kind, folder, method).result() for pool, kind in sides]
                for _ in range(repeats)
            ]
            print(f"{label}:", ", ".join(f"{a:.1f} against {b:.1f} s" for a, b in pairs), flush=True)
            return [statistics.median(times) for times in zip(*pairs, strict=True)]

        measure("warm-up", "micro_batch")
        eager = measure("eager micro-batches", "micro_batch", rounds)
        measure("compiling", "compile")
        compiled = measure("compiled micro-batches", "micro_batch", rounds)
        updates = measure("update", "update")
    for label, passes in (("eager", eager), ("compiled", compiled)):
        ours, plain = (
            CONTEXT / (each + update / ACCUMULATE) for each, update in zip(passes, updates, strict=True)
        )
        print(
            f"{label}: {ours:.1f} tokens per CPU second against the loop's {plain:.1f} ({ours / plain:.2f} times)"
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, choices=range(1, 11), default=3)
    parser.add_argument("--layers", type=int, default=SMOLLM2_135M.layers)
    arguments = parser.parse_args()
    use_large_pages()
    with tempfile.TemporaryDirectory() as folder:
        write_llama(Path(folder, "base"), SMOLLM2_135M._replace(layers=arguments.layers))
        write_text(Path(folder, "text.txt"))
        compare(Path(folder), arguments.rounds)


if __name__ == "__main__":
    main()
