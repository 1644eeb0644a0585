"""Tiny one-byte runs with adapters, for tests."""

import json
import random
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec
import torch
import trio

from gossamer.node.base.base import spec_based_on
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.execution import streaming_of
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.tasks import build_task
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.adapter_learner import AdapterLearner
from gossamer.training.one_byte.calibration import calibrate
from gossamer.training.one_byte.subspace import Subspace
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from tests.training.tiny_models import save_model

SPEC = """
name = "tiny-adapters"
model = { kind = "huggingface", context = 32, lora = { rank = 8, alpha = 16, target_modules = "TARGETS" } }
data = { source = "jsonl", held_out_bytes = 4096 }
train = { steps = 40, batch = 8 }
[one_byte]
"""
TARGETS = {"gpt2": "c_fc,c_proj", "llama": "v_proj,o_proj,up_proj"}
"""Without queries and keys. In a random model they hardly matter, so their training amplifies rounding errors."""


def write_texts(file: Path, words: str = "file line") -> Path:
    rng = random.Random(0)
    texts = (" ".join(f"{word} {rng.randrange(40)}" for word in words.split() * 3) for _ in range(400))
    file.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return file


@dataclass(frozen=True)
class TinyRun:
    folder: Path
    spec: RunSpec

    @classmethod
    def create(cls, folder: Path, kind: str = "gpt2") -> TinyRun:
        save_model(folder / "base", kind)
        write_texts(folder / "data.jsonl")
        spec = SPEC.replace("TARGETS", TARGETS[kind])
        return cls(folder, trio.run(spec_based_on, parse_run_spec(spec), folder / "base"))

    def changed(self, *, steps: int | None = None, **one_byte: object) -> RunSpec:
        replace, spec = msgspec.structs.replace, self.spec
        train = replace(spec.train, steps=steps or spec.train.steps)
        return replace(spec, train=train, one_byte=replace(spec.one_byte, base="ab" * 32, **one_byte))

    def model(
        self, plan: MemoryPlan | None = None, seed: bytes = b"", device: str = "cpu"
    ) -> SubspaceTrainer:
        base = self.folder / "base"
        task = build_task(
            self.spec,
            DataLocation(self.folder / "data.jsonl", cache=self.folder / "tokens"),
            part=None,
            seed=seed,
            generator=torch.Generator(),
            device=torch.device(device),
            pretrained=Pretrained.read(base),
            folder=base,
            base_dtype=plan.base_dtype if plan else "fp32",
            streaming=streaming_of(plan),
        )
        return SubspaceTrainer(self.spec, task, plan, run=b"", peer=seed.decode())

    @cached_property
    def packed(self) -> bytes:
        return calibrate(self.model(), 0, lambda done, total: None)

    def learner(
        self,
        spec: RunSpec | None = None,
        *,
        model: SubspaceTrainer | None = None,
        packed: bytes = b"",
        forward_only: bool = False,
    ) -> AdapterLearner:
        spec, model = spec or self.spec, model or self.model()
        subspace = Subspace(packed or self.packed, model.layers, spec.lora)
        model.forward_only = forward_only
        model.use_subspace(subspace)
        return AdapterLearner(spec, model, subspace, run=run_id(spec))
