"""Takes one LoRA step on a tiny random Llama, the way a node would with its settings.

``python -m gossamer.node.gpu_report.trial_step FOLDER`` reads the settings as JSON from standard input, writes the
model and its data to FOLDER, and prints the outcome as JSON.
"""

import json
import math
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import torch

from gossamer.common.errors import GossamerError
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.gpu_report.synthetic import SyntheticRun
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.formats.table import speeds_on
from gossamer.training.spec.run_spec import parse_run_spec

SPEC = """
name = "doctor"
model = { kind = "huggingface", context = 32, lora = { rank = 4 } }
data.source = "jsonl"
train.batch = 2
optimizer.warmup_steps = 0
"""
MODEL = {
    "model_type": "llama",
    "architectures": ["LlamaForCausalLM"],
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}


def trial_step(config: NodeConfig, folder: Path) -> list[str]:
    """Return the dtypes of the base model that were tried. Raises GossamerError, or whatever a broken library does."""
    run, device = SyntheticRun.of(parse_run_spec(SPEC), MODEL, folder), resolve_device(config.device)
    plan = plan_execution(config, run.spec, run.pretrained.config)
    assert plan is not None
    plans = [plan]
    if config.base_precision == "auto":  # Add what the planner chooses for larger models.
        formats = speeds_on(detect_capabilities(device))
        plans += [replace(plan, base_dtype=each) for each in formats]
    for each in plans:
        _step(run.trainer(device, each), each.base_dtype)
    return [each.base_dtype for each in plans]


def _step(trainer: Trainer, dtype: str) -> None:
    before = trainer.read().clone()
    loss = trainer.run_slice(1).loss
    assert loss is not None
    change = float((trainer.read() - before).norm())
    if not (math.isfinite(loss) and 0 < change < math.inf):
        raise GossamerError(f"in {dtype}, the loss is {loss:.3g} and the adapters moved by {change:.3g}")


def main() -> None:
    config = msgspec.convert(json.load(sys.stdin), NodeConfig)
    try:
        outcome: object = {"dtypes": trial_step(config, Path(sys.argv[1]))}
    except FitError, torch.OutOfMemoryError:
        outcome = {"lacks_memory": True}
    except GossamerError as error:
        outcome = {"error": error.what}
    sys.stdout.write(json.dumps(outcome) + "\n")


if __name__ == "__main__":
    main()
