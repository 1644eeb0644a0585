"""What the training trials of several benchmarks share: their links, their process, and changes to their specs."""

import logging
import tomllib
from collections.abc import Sequence
from typing import Any

import msgspec
import structlog
import torch

from gossamer.training.spec.run_spec import RunSpec

LATENCY_S = 0.03
LINK_BITS_PER_S = 20e6
"""Each machine's bandwidth in each direction."""


def with_overrides(spec: RunSpec, assignments: Sequence[str]) -> RunSpec:
    """Return ``spec`` with ``assignments`` applied, each a TOML line such as ``train.steps=10``."""
    fields: dict[str, Any] = msgspec.to_builtins(spec)
    for section, values in tomllib.loads("\n".join(assignments)).items():
        fields[section] = fields[section] | values if isinstance(values, dict) else values
    return msgspec.convert(fields, RunSpec)


def set_up_process() -> None:
    """Limit torch to one thread and logging to warnings."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    torch.set_num_threads(1)
