"""The run spec shared by all trials of ``benchmarks.quality.methods``.

It is independent of the default run, so changing a default does not invalidate the stored results of other methods.
"""

from __future__ import annotations

from typing import Any

import msgspec

from benchmarks.quality.lockstep import with_overrides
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
"""369,312 parameters, and 512 bytes of text per node and step."""
TINY_GPT = ("model.width=24", "model.context=16")
"""The model for the miniature runs that validate stored results."""


def base_spec(steps: int, seed: int, changes: dict[str, Any]) -> RunSpec:
    """Return the shared spec with ``changes`` applied, section by section."""
    spec = parse_run_spec(BASE, origin="the benchmark")
    fields = msgspec.to_builtins(spec)
    fields["seed"] = seed
    fields["train"]["steps"] = steps
    for section, values in changes.items():
        # A section with a ``kind`` is replaced whole, because different kinds have different keys.
        fields[section] = values if "kind" in values else fields[section] | values
    return msgspec.convert(fields, RunSpec)


def muon_recipe() -> dict[str, Any]:
    """Return the spec sections of DiLoCo with Muon and a 2-bit merge every 15 steps."""
    return {
        "optimizer": {
            "kind": "muon",
            "learning_rate": 0.04,
            "adamw_learning_rate": 6e-3,
            "warmup_steps": 100,
            "momentum": 0.9,
            "weight_decay": 0.02,
            "beta2": 0.99,
        },
        "schedule": {"preset": "every"},
        "exchange": {"every_steps": 15},
        "outer": {"kind": "nesterov", "rate": 1.0, "momentum": 0.6, "warmup": 0.3, "wire": "nf2"},
    }


def shortened(spec: RunSpec, steps: int, *model: str) -> RunSpec:
    """Return a miniature ``spec`` for ``benchmarks.stored_results``.

    It has a fixed seed, few steps, several merges, and the overrides in ``model``.
    """
    every_steps = min(spec.exchange.every_steps, steps // 4)
    short = [f"train.steps={steps}", f"exchange.every_steps={every_steps}", "optimizer.warmup_steps=2"]
    return with_overrides(spec, ["seed=1", "data.held_out_bytes=4096", *short, *model])
