"""Decides which hardware a fine-tune is sized for, and how many tokens each member's steps have."""

import tempfile
from dataclasses import dataclass
from pathlib import Path

import torch

from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.request import Hardware
from gossamer.node.planning.step_time import SIZING, LocalModel, step_times
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.workload import Workload
from gossamer.training.spec.defaults import TOKENS_PER_STEP
from gossamer.training.spec.run_spec import RunSpec

CPU_PARAMETERS_MAX = 900_000_000
"""A larger model is sized for GPUs wherever its spec is written."""
TOKENS_MIN = 512
SPEED_SHARE_MIN = 0.8
"""A smaller step must keep this share of the tokens per second."""
WIDE = 3072
"""Untimed, a model of this width is assumed to keep a GPU busy with TOKENS_MIN, and others with twice that."""


@dataclass(frozen=True, slots=True)
class Sizing:
    for_gpus: bool
    is_for_other_machines: bool
    """True if this machine trains on the other kind of hardware."""

    @classmethod
    def of(cls, asked: Hardware | None, parameters: int, config: NodeConfig) -> Sizing:
        has_gpu = resolve_device(config.device).type != "cpu"
        if asked is not None:
            for_gpus = asked == "gpu"
        elif config.device == "cpu":
            for_gpus = False
        else:
            for_gpus = has_gpu or parameters > CPU_PARAMETERS_MAX
        return cls(for_gpus, is_for_other_machines=for_gpus != has_gpu)

    @property
    def is_for_this_gpu(self) -> bool:
        return self.for_gpus and not self.is_for_other_machines


def assumed_tokens(width: int) -> int:
    return TOKENS_MIN if width >= WIDE else 2 * TOKENS_MIN


def measured_tokens(spec: RunSpec, work: Workload, model: LocalModel, config: NodeConfig) -> int:
    """Return the smallest step that keeps this GPU busy, because every member that joins adds to the swarm's batch.

    ``spec`` has steps of TOKENS_PER_STEP, in sequences of at most TOKENS_MIN.
    """
    sizes = (TOKENS_PER_STEP, 2 * TOKENS_MIN, TOKENS_MIN)
    try:
        if plan_within_settings(
            config, spec, work, detect_capabilities(resolve_device(config.device))
        ).stream_from:
            return TOKENS_PER_STEP  # Each step loads all layers, however few tokens it has.
        with tempfile.TemporaryDirectory(prefix="gossamer-steps-", ignore_cleanup_errors=True) as folder:
            batches = [tokens // work.context for tokens in sizes]
            times = step_times(spec, batches, DataLocation(None), model, Path(folder), SIZING, config)
    except FitError, torch.OutOfMemoryError:
        return assumed_tokens(work.width)
    speeds = {tokens: tokens / time.seconds for tokens, time in zip(sizes, times, strict=True)}
    return min(tokens for tokens in sizes if speeds[tokens] >= SPEED_SHARE_MIN * speeds[TOKENS_PER_STEP])
