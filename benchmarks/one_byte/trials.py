"""Train the base model and run the fine-tuning trials of ``benchmarks.one_byte.learning``.

A simulated swarm trains the base model on the standard library's source, from different initial weights, with
gossip exchanges and one final merge. The fine-tuning text is the list of Unicode character names, which is
excluded from that source. It is so unlike code that a few hundred probes lower the loss by far more than the
noise between seeds. On prose, five seeds could not separate the two.

A trial's batches depend only on its seed and node count, so trials with the same seed are paired across
methods and step sizes.
"""

from __future__ import annotations

import re
import sys
import sysconfig
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, assert_never

import msgspec
import torch
import trio
from blake3 import blake3
from msgspec.structs import replace
from torch import Tensor
from torch.nn import functional as F

from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.world import open_world
from gossamer.node.one_byte.applied_probes import AppliedProbes
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.models.formats.base_weights import base_to_bytes
from gossamer.training.one_byte.byte_code import SIZE_MAX
from gossamer.training.one_byte.learner import OneByteLearner, ProbeRun, build_one_byte_task
from gossamer.training.serialization import export_parts
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes
from gossamer.training.spec.sections import OneByteSpec

EXCLUDED_FOLDERS = {
    "encodings",
    "site-packages",
    "dist-packages",
    "test",
    "tests",
    "idle_test",
    "__pycache__",
}
"""Standard library folders left out of the base model's data. ``encodings`` contains character names."""

PAGE_CHARACTERS = 256
NUMBERED = re.compile(r"HANGUL SYLLABLE |.*-[0-9A-F]{4,}\Z")
"""Matches names that are derived algorithmically from the code point."""

Method = Literal["bytes", "floats"]


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """A fine-tuning run of ``steps`` minibatches on each of ``nodes`` nodes, evaluated every ``every`` steps."""

    method: Method
    nodes: int
    step_size: float
    seed: int
    steps: int
    every: int


class LossCurve(msgspec.Struct, frozen=True, kw_only=True):
    """A trial's loss curve. ``losses[i]`` is the held-out loss in nats per byte after ``steps[i]`` steps per node."""

    steps: list[int]
    losses: list[float]
    zero: float = 0.0
    """The fraction of probes that were quantized to zero."""
    clipped: float = 0.0
    """The fraction of probes that were clipped to the largest magnitude."""
    state: str = ""
    """The final state hash, which is equal on all nodes. Empty for MeZO."""


@dataclass(frozen=True, slots=True, eq=False)
class Setting:
    """The inputs shared by all trials of a comparison. Each trial sets its own step size in ``spec``."""

    spec: RunSpec
    base: Mapping[str, Tensor]
    text: Corpus

    def with_step_size(self, step_size: float) -> RunSpec:
        assert isinstance(self.spec.one_byte, OneByteSpec)
        return replace(self.spec, one_byte=replace(self.spec.one_byte, step_size=step_size))

    def key(self, trial: Trial) -> str:
        """Return a hash of all inputs of ``trial``."""
        hasher = blake3(canonical_bytes(self.with_step_size(trial.step_size)))
        hasher.update(msgspec.json.encode(trial))
        hasher.update(self.text.train.tobytes()).update(self.text.held_out.tobytes())
        hasher.update(base_to_bytes(self.base))
        return hasher.hexdigest(length=16)


# --- texts and base -----------------------------------------------------------------------------------------------


def library_sources() -> Corpus:
    """Load the standard library's source, without the parts that contain the fine-tuning text."""
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(root.rglob("*.py"))
    return Corpus.of(
        [file.read_bytes() for file in files if not EXCLUDED_FOLDERS & {*file.relative_to(root).parts}]
    )


def character_names() -> Corpus:
    """Return the Unicode character names, one per line. A tenth of the 256-character pages is held out."""
    pages = []
    for first in range(0, sys.maxunicode + 1, PAGE_CHARACTERS):
        names = (unicodedata.name(chr(point), "") for point in range(first, first + PAGE_CHARACTERS))
        pages.append("".join(f"{name}\n" for name in names if name and not NUMBERED.match(name)))
    return Corpus.of([page.encode() for page in pages if page])


def gossip_base(spec: RunSpec, *, machines: int) -> bytes:
    """Train a simulated swarm, and return its merged weights in the format of ``gossamer export``."""

    async def swarm() -> bytes:
        async with open_world(spec, library_sources(), machines=machines, seed=spec.seed) as world:
            nodes = await world.start_all()
            for node in nodes:
                await node.mode.wait_finished()
            merged = [await node.mode.weights("anchor") for node in nodes]
            assert len({weights.hash for weights in merged}) == 1, "the nodes hold different merged weights"
            metadata = {"run": nodes[0].contact.run_id.hex(), "weights": merged[0].hash.hex()}
            return b"".join(export_parts(merged[0].tensors, spec, dtype="fp32", metadata=metadata))

    torch.set_num_threads(1)
    with deterministic_scheduling(spec.seed):
        return trio.run(swarm, clock=SimClock())


# --- fine-tuning --------------------------------------------------------------------------------------------------


def run_trial(setting: Setting, trial: Trial) -> LossCurve:
    match trial.method:
        case "bytes":
            return _run_one_byte(setting, trial)
        case "floats":
            return _run_mezo(setting, trial)
        case _:
            assert_never(trial.method)


def _run_one_byte(setting: Setting, trial: Trial) -> LossCurve:
    """Run real learners in lockstep. In each step, every node applies its own probes and then the others'."""
    learners = [_learner(setting, trial, number) for number in range(trial.nodes)]
    nodes = [AppliedProbes(learner) for learner in learners]
    logs = [blake3(f"log {number}".encode()).digest(length=16) for number in range(trial.nodes)]
    steps, losses, probe_bytes = [0], [learners[0].evaluate()], bytearray()
    for step in range(trial.steps):
        probes = len(probe_bytes) // trial.nodes
        runs = [
            ProbeRun(log, probes, len(probe_bytes), node.take_step(log, probes, len(probe_bytes)).probes)
            for log, node in zip(logs, nodes, strict=True)
        ]
        for number, learner in enumerate(learners):
            learner.apply([run for run in runs if run.log != logs[number]])
        probe_bytes += b"".join(run.probes for run in runs)
        if (step + 1) % trial.every == 0:
            assert len({learner.digest() for learner in learners}) == 1, (
                "the same probes led to different states"
            )
            steps.append(step + 1)
            losses.append(learners[0].evaluate())
    sizes = [byte & SIZE_MAX for byte in probe_bytes]
    return LossCurve(
        steps=steps,
        losses=losses,
        zero=sizes.count(0) / len(sizes),
        clipped=sizes.count(SIZE_MAX) / len(sizes),
        state=learners[0].digest().hex(),
    )


def _learner(setting: Setting, trial: Trial, number: int) -> OneByteLearner:
    spec, run = setting.with_step_size(trial.step_size), _run_id(trial)
    task = build_one_byte_task(
        spec,
        setting.text,
        run=run,
        peer=_peer(number),
        part=(number + 1, trial.nodes),
        device="cpu",
        threads=1,
    )
    return OneByteLearner(spec, task, run=run, base=setting.base)


def _run_mezo(setting: Setting, trial: Trial) -> LossCurve:
    """Run an independent fp32 implementation of MeZO (arXiv 2305.17333), with Gaussian directions and no
    quantization.

    It shares only the model, the minibatches and the evaluation with one-byte mode.
    """
    assert trial.nodes == 1
    task = build_one_byte_task(
        setting.spec,
        setting.text,
        run=_run_id(trial),
        peer=_peer(0),
        part=(1, 1),
        device="cpu",
        threads=1,
    )
    spec = setting.spec.one_byte
    assert isinstance(spec, OneByteSpec)
    parameters = dict(task.model.named_parameters())
    weights = torch.cat([setting.base[name].flatten() for name in parameters])
    perturbed = weights.clone()
    for name, view in _views(parameters, perturbed).items():
        parameters[name].requires_grad_(False)
        parameters[name].data = view
    generator = direction_generator(trial)

    @torch.no_grad()
    def loss_at(direction: Tensor, distance: float) -> float:
        torch.add(weights, direction, alpha=distance, out=perturbed)
        return F.cross_entropy(task.model(inputs).flatten(0, -2), targets.flatten()).item()

    def evaluate() -> float:
        return held_out_loss(task, _views(parameters, weights), None)

    steps, losses = [0], [evaluate()]
    for step in range(trial.steps):
        inputs, targets = task.batch(step)
        update = torch.zeros_like(weights)
        for _ in range(spec.probes):
            direction = torch.randn(weights.shape, generator=generator)
            slope = (loss_at(direction, spec.epsilon) - loss_at(direction, -spec.epsilon)) / (
                2 * spec.epsilon
            )
            update.add_(direction, alpha=slope)
        weights.sub_(update, alpha=trial.step_size)
        if (step + 1) % trial.every == 0:
            steps.append(step + 1)
            losses.append(evaluate())
    return LossCurve(steps=steps, losses=losses)


def direction_generator(trial: Trial) -> torch.Generator:
    """Return the generator for all Gaussian directions of a trial.

    It is seeded once, not per direction. On the CPU, torch uses only the low 32 bits of a seed, so a seed
    with the step in the low bits and the trial above them would give every trial the same directions.
    """
    return torch.Generator().manual_seed(int.from_bytes(_run_id(trial)[:4], "little"))


def _views(parameters: Mapping[str, Tensor], flat: Tensor) -> dict[str, Tensor]:
    """Split ``flat`` into views with the names and shapes of ``parameters``."""
    parts = torch.split(flat, [parameter.numel() for parameter in parameters.values()])
    return {
        name: part.view(parameter.shape)
        for (name, parameter), part in zip(parameters.items(), parts, strict=True)
    }


def _run_id(trial: Trial) -> bytes:
    """Return the run ID, which determines batches and directions. It depends only on the seed, to pair trials."""
    return blake3(f"one-byte learning {trial.seed}".encode()).digest()


def _peer(number: int) -> str:
    return f"node {number}"
