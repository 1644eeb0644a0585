"""Small LoRA runs whose base can be resident or streamed, and their gradients."""

from dataclasses import replace
from pathlib import Path

import torch
import transformers
import trio

from gossamer.node.base.base import spec_based_on
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.streaming.loading import stream_of
from gossamer.training.spec.run_spec import parse_run_spec
from tests.devices.runs import Run
from tests.training.families import FAMILIES, Family
from tests.training.tiny_models import tokenizer

SPEC = """
name = "streamed"
init = "shared"
[model]
kind = "huggingface"
context = 16
[model.lora]
rank = 2
target_modules = "{targets}"
[data]
source = "text"
held_out_bytes = 4096
[train]
steps = 8
batch = 2
accumulate = 2
[optimizer]
learning_rate = 0.01
warmup_steps = 0
"""


def with_layers(name: str, **changes: object) -> Family:
    return replace(FAMILIES[name], config=FAMILIES[name].config | {"num_hidden_layers": 4} | changes)


KINDS = {
    "dense": with_layers("Llama 3"),
    "moe": with_layers("Qwen3 MoE", num_experts=4),
    "hybrid": with_layers("Granite 4 (Mamba)", layer_types=["mamba", "attention"] * 2),
}


def make_run(folder: Path, family: Family, targets: str = "all-linear") -> Run:
    family.save(folder / "base")
    return run_on(folder / "base", targets)


def run_on(base: Path, targets: str = "all-linear") -> Run:
    """Write short documents next to ``base``, so that several share a sequence."""
    data = base.with_name("texts")
    data.mkdir(exist_ok=True)
    for number in range(100):
        (data / f"{number}.txt").write_text(f"file {number} line {7 * number} " * (1 + number % 2))
    return Run(trio.run(spec_based_on, parse_run_spec(SPEC.format(targets=targets)), base), base, data)


def quantize(base: Path, out: Path, **options: object) -> torch.nn.Module:
    """Save ``base`` in 4 bits with transformers and bitsandbytes, and return their model."""
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, **options)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        base, quantization_config=config, dtype=torch.bfloat16, device_map={"": "cpu"}
    )
    model.save_pretrained(out)
    tokenizer().save(str(out / "tokenizer.json"))
    return model.train()  # In evaluation mode, bitsandbytes repacks its weights on some CPUs.


def gradient_of(trainer: Trainer) -> tuple[float, torch.Tensor]:
    """Take a step from adapters that are not zero, so that both matrices get gradients. Return loss and gradient."""
    trainer.write(0.1 * torch.randn(trainer.layout.total, generator=torch.Generator().manual_seed(0)))
    loss = trainer.run_slice(1).loss
    gradients = [each.grad.flatten().cpu() for each in trainer.task.model.parameters() if each.requires_grad]
    assert torch.cat(gradients).count_nonzero() > trainer.layout.total / 4
    return loss, torch.cat(gradients)


def count_reads(trainer: Trainer, monkeypatch) -> list[int]:
    """Return a list that gets an entry whenever a layer is read from the checkpoint."""
    reader, reads = stream_of(trainer.task.model).reader, []
    read = reader.read
    monkeypatch.setattr(reader, "read", lambda *arguments: reads.append(1) or read(*arguments))
    return reads
