"""Builds the trainer of a full-size run as a node does, and checks what a member does between merges."""

import ctypes
import os
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from benchmarks.memory.cards import GIB
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.estimates.cards import FREE_RAM_BYTES
from gossamer.node.gpu_report.synthetic import SyntheticRun
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.trainer.building import build_trainer
from gossamer.node.trainer.compiling import keep_compiled_code
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.models.loading.pretrained_weights import WEIGHTS
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.safetensors_header import encode_header, lay_out
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

CUDA = torch.device("cuda")
WORKSPACE_BYTES = 80 << 20
"""What cuBLAS takes from PyTorch's allocator, which the estimates leave out."""


@dataclass(frozen=True)
class Member:
    trainer: Trainer
    plan: MemoryPlan
    estimated_bytes: int

    def train_and_merge(self) -> None:
        """Take steps around a merge and its evaluation, within the planned memory."""
        trainer = self.trainer
        weights = torch.empty(trainer.layout.total)
        shard = weights[: len(weights) // 16]
        assert trainer.run_slice(1).steps == 1
        trainer.lazy_read_into(shard)()
        trainer.add_change(shard)
        trainer.evaluate(weights)
        trainer.held_out_sample().pieces[0](weights)
        assert trainer.run_slice(1).steps == 1
        assert trainer.graphs.is_on == (self.plan.records and not trainer.spec.one_byte)
        self.check_memory()

    def check_memory(self) -> None:
        used, reserved = torch.cuda.max_memory_allocated(), torch.cuda.max_memory_reserved()
        print(f"{self.plan.summary}; {used / GIB:.2f} GiB used, {reserved / GIB:.2f} reserved")
        assert used <= self.estimated_bytes + WORKSPACE_BYTES


def member_of(spec: RunSpec, config: dict, folder: Path, *, kind=Trainer, **settings) -> Member:
    """``config`` is the model's config.json, and ``settings`` are those of the node."""
    run = SyntheticRun.of(spec, config, folder)
    spec, pretrained = run.spec, run.pretrained
    node = NodeConfig(**{"device": "cuda", "data_path": run.data_file, "compile": False} | settings)
    machine = replace(detect_capabilities(CUDA), host_memory=FREE_RAM_BYTES)
    keep_compiled_code(folder / "home")
    plan = plan_execution(node, spec, pretrained.config, folder, machine)
    setup = Prepare(canonical_bytes(spec), node, Home.at(folder / "home"), folder / "run", peer="member")
    base = _write_empty_weights(folder / "base", pretrained, plan)
    trainer = build_trainer(kind, setup, pretrained, plan, base)
    return Member(trainer, plan, memory_needed(machine, run.work, plan))


def host_waits() -> int:
    """Return how often this process has waited for the device."""
    return ctypes.CDLL(None).empty_driver_waits()


def _write_empty_weights(folder: Path, pretrained: Pretrained, plan: MemoryPlan) -> Path:
    """Write a sparse file of zeros, which takes no space. Its dtype spares the host most conversions."""
    dtype = {"fp32": torch.float32, "fp16": torch.float16}.get(plan.base_dtype, torch.bfloat16)
    model = huggingface.build(pretrained.config, torch.device("meta")).to(dtype)
    tensors = dict(model.named_parameters())
    header = encode_header(lay_out(tensors), {"format": "pt"})
    folder.mkdir()
    (folder / WEIGHTS).write_bytes(header)
    os.truncate(folder / WEIGHTS, len(header) + sum(each.nbytes for each in tensors.values()))
    return folder
