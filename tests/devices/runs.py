"""A tiny fine-tuning run that can be built on any device."""

import json
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import torch
import trio

from gossamer.node.base.base import spec_based_on
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.execution import streaming_of
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.tasks import build_task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from gossamer.training.spec.sections import WhitenedSpec
from tests.training.families import FAMILIES
from tests.training.tiny_models import CHATML, save_model

SPEC = """
name = "devices"
init = "shared"
[model]
kind = "huggingface"
context = 48
{lora}
[data]
source = "jsonl"
held_out_bytes = 4096
[train]
steps = 8
batch = 2
sampling = "disjoint"
[optimizer]
kind = "adamw"
learning_rate = 0.01
warmup_steps = 0
[exchange]
fragments = 1
every_steps = 2
[schedule]
preset = "custom"
phases = [{{ until = 1.0, merges = 4 }}]
[outer]
kind = "nesterov"
wire = "fp32"
"""
LORA = '[model.lora]\nrank = 2\ntarget_modules = "q_proj,down_proj"'
FROZEN_A = LORA + "\nfreeze_a = true"

FP32 = MemoryPlan(base_dtype="fp32", autocast=None, rows=2)


@dataclass(frozen=True)
class Run:
    spec: RunSpec
    base: Path
    data: Path

    def trainer(self, device: str, peer: str = "a", **plan_changes: object) -> Trainer:
        plan = replace(FP32, **plan_changes)
        data = DataLocation(self.data, cache=self.data.parent / "tokens")
        task = build_task(
            self.spec,
            data,
            part=None,
            seed=peer.encode(),
            generator=torch.Generator(),
            device=resolve_device(device),
            pretrained=Pretrained.read(self.base).for_run(self.spec.model),
            folder=self.base,
            base_dtype=plan.base_dtype,
            streaming=streaming_of(plan),
        )
        run = run_id(self.spec)
        return Trainer(self.spec, task, plan, run=run, peer=peer)


def whitened(run: Run) -> Run:
    return replace(run, spec=msgspec.structs.replace(run.spec, optimizer=WhitenedSpec(warmup_steps=0)))


def make_run(folder: Path, lora: str = LORA, change_model=None) -> Run:
    """Write a Llama and conversations to ``folder``. ``change_model`` may alter the model's weights first."""
    base, data = folder / "base", folder / "chats.jsonl"
    model = save_model(base, "llama", chat=CHATML)
    if change_model is not None:
        with torch.no_grad():
            change_model(model)
        model.save_pretrained(base)
    chats = (
        [{"role": "user", "content": f"file {number}"}, {"role": "assistant", "content": f"line {number}"}]
        for number in range(200)
    )
    data.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    return Run(trio.run(spec_based_on, parse_run_spec(SPEC.format(lora=lora)), base), base, data)


def of_family(run: Run, name: str, folder: Path, lora: str = LORA) -> Run:
    """Return a run of one of ``FAMILIES``, on the data of ``run``."""
    FAMILIES[name].save(folder)
    return Run(trio.run(spec_based_on, parse_run_spec(SPEC.format(lora=lora)), folder), folder, run.data)


def relative_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return ((actual - expected).norm() / expected.norm()).item()
