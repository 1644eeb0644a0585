"""Measure the time and memory that one-byte mode needs beyond its forward passes.

The real learner runs on one thread. Each part is timed right after the forward passes that it is compared
with, so its data is not in the CPU cache. Direction generation is timed for both signs, as in a probe. The
probes of four nodes are applied as in production: the node's own immediately, and the others' in batches.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional as F

from benchmarks.harness import Figure
from gossamer.training.data.corpus import Corpus
from gossamer.training.one_byte.directions import KeySequence, perturber
from gossamer.training.one_byte.learner import OneByteLearner, ProbeRun, build_one_byte_task
from gossamer.training.spec.run_spec import parse_run_spec, run_id

NODES = 4
BATCH, CONTEXT = 16, 128
"""The shape of a probe's minibatch."""
SPEC = f"""
name = "one-byte-cost"
init = "shared"
[model]
layers = 6
width = 128
heads = 4
context = {CONTEXT}
[data]
held_out_bytes = 4096
[train]
batch = {BATCH}
[one_byte]
"""
BATCH_PROBES = 64
REPLAYED_BATCHES = 16
LOGS = [bytes([number]) * 16 for number in range(NODES)]


async def measure(repeats: int = 9) -> list[Figure]:
    """Measure overheads relative to a probe's two forward passes, the replay rate, and memory relative to fp32."""
    torch.set_num_threads(1)
    learner = _learner()
    overhead, generating, applying, both = [], [], [], []
    for number in range(repeats + 1):
        forwards_s = _seconds(lambda: _two_forwards(learner))
        probe_s = _seconds(lambda at=number: learner.probe(LOGS[0], at))  # type: ignore[misc]
        _two_forwards(learner)
        generating_s = _seconds(lambda at=number: _make_direction(learner, at))  # type: ignore[misc]
        _two_forwards(learner)
        own_s = _seconds(lambda at=number: learner.apply([_random_probes(0, at, 1)]))  # type: ignore[misc]
        others_s = sum(
            _seconds(lambda log=log, at=number: learner.apply([_random_probes(log, at, BATCH_PROBES)]))  # type: ignore[misc]
            for log in range(1, NODES)
        )
        overhead.append(100 * (probe_s / forwards_s - 1))
        generating.append(100 * generating_s / forwards_s)
        applying.append(100 * (own_s + others_s / BATCH_PROBES) / forwards_s)
        both.append(generating[-1] + applying[-1])
    replay = [_replayed_per_s(learner, number) for number in range(repeats)]
    parameters = sum(tensor.numel() for tensor in learner.weights().values())
    storages = {tensor.untyped_storage().data_ptr(): tensor for tensor in learner.weights().values()}
    held_bytes = learner.state.values.nbytes
    held_bytes += sum(tensor.untyped_storage().nbytes() for tensor in storages.values())
    name = f"one byte, {parameters / 1e6:.1f} M parameters, {BATCH} x {CONTEXT} tokens"
    return [
        # The first round warms the caches.
        Figure(f"{name}: probe overhead over two forwards", "%", tuple(overhead[1:])),
        Figure("  generating its direction / two forwards", "%", tuple(generating[1:])),
        Figure(f"  applying the probes of {NODES} nodes / two forwards", "%", tuple(applying[1:])),
        Figure("  generating and applying", "%", tuple(both[1:]), at_most=10),
        Figure("  probes replayed on one core", "/s", tuple(replay), at_least=500),
        Figure("  state and weights / fp32 model", "x", (held_bytes / (4 * parameters),), at_most=2.1),
    ]


def _learner() -> OneByteLearner:
    spec = parse_run_spec(SPEC)
    task = build_one_byte_task(
        spec, Corpus.load("stdlib", None), run=run_id(spec), peer="bench", part=None, device="cpu", threads=1
    )
    base = {name: parameter.detach().clone() for name, parameter in task.model.named_parameters()}
    return OneByteLearner(spec, task, run=run_id(spec), base=base)


def _two_forwards(learner: OneByteLearner) -> None:
    inputs, targets = learner.task.batch(0)
    assert inputs.shape == (BATCH, CONTEXT)

    def loss() -> Tensor:
        return F.cross_entropy(learner.task.model(inputs).flatten(0, -2).float(), targets.flatten())

    with torch.no_grad():
        loss().item()
        loss().item()


def _make_direction(learner: OneByteLearner, number: int) -> None:
    grid = learner.state.grid
    perturb = perturber(KeySequence(bytes(32), LOGS[0]).key(number), grid.words, torch.device("cpu"))
    weights = torch.zeros(grid.size)
    for step in (1e-3, -1e-3):
        perturb(weights, 0, step, weights)


def _random_probes(log: int, batch: int, count: int) -> ProbeRun:
    return ProbeRun(LOGS[log], batch * count, batch * count, os.urandom(count))


def _replayed_per_s(learner: OneByteLearner, number: int) -> float:
    runs = [
        _random_probes(at % NODES, number * REPLAYED_BATCHES + at, BATCH_PROBES)
        for at in range(REPLAYED_BATCHES)
    ]

    def replay() -> None:
        for run in runs:
            learner.apply([run])

    return REPLAYED_BATCHES * BATCH_PROBES / _seconds(replay)


def _seconds(work: Callable[[], object]) -> float:
    start_s = time.perf_counter()
    work()
    return time.perf_counter() - start_s
