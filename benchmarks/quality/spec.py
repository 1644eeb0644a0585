"""What all trials of ``benchmarks.quality.methods`` have in common: the text, the model, the optimizer.

Owns their spec, and nothing that runs. It stands apart from the trials, so that another default does not make what is
kept of them worthless: an outcome is kept under its own spec.
"""

from __future__ import annotations

from typing import Any

import msgspec

from benchmarks.quality.lockstep import changed
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec

BASE = """
name = "quality"
init = "shared"
[model]
layers = 3
width = 96
heads = 3
[data]
held_out_bytes = 262144
[train]
batch = 4
[merge]
wait_s_max = 20
[optimizer]
learning_rate = 3e-3
warmup_steps = 100
beta2 = 0.99
"""
"""369,312 parameters, and 512 bytes of text for each node and step."""
TINY_GPT = ("model.width=24", "model.context=16")
"""The model of probes."""


def base_spec(steps: int, seed: int, changes: dict[str, Any]) -> RunSpec:
    """The spec of all trials with sections changed; the same text, model and optimizer for all."""
    spec = parse_run_spec(BASE, origin="the benchmark")
    fields = msgspec.to_builtins(spec)
    fields["seed"] = seed
    fields["train"]["steps"] = steps
    for section, values in changes.items():
        # A section that comes in kinds has no keys in common with another kind.
        fields[section] = values if "kind" in values else fields[section] | values
    return msgspec.convert(fields, RunSpec)


def shortened(spec: RunSpec, steps: int, *model: str) -> RunSpec:
    """``spec`` for a probe (``benchmarks.stored_results``): one seed, few steps, several merges, these ``model``
    settings."""
    every_steps = min(spec.exchange.every_steps, steps // 4)
    short = [f"train.steps={steps}", f"exchange.every_steps={every_steps}", "optimizer.warmup_steps=2"]
    return changed(spec, ["seed=1", "data.held_out_bytes=4096", *short, *model])
