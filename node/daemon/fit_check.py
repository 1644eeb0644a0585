"""Checks that a model from the hub fits on this machine, before its weights are downloaded."""

from __future__ import annotations

from types import NoneType

import torch
import trio
from msgspec import UNSET

from gossamer.node.daemon.trainer_process import TrainerProcess
from gossamer.node.home.config import NodeConfig
from gossamer.node.model.execution_plan import plan_execution
from gossamer.node.model.inspection import inspect_model
from gossamer.node.trainer.protocol import CheckFit
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes


async def check_fits(spec: RunSpec, config: NodeConfig) -> None:
    """Raise FitError if this machine cannot train the hub model in ``spec``."""
    model = spec.model
    if not isinstance(model, HuggingFaceSpec) or model.name is UNSET or spec.one_byte is not UNSET:
        return
    hub_model = await inspect_model(model.name, None if model.revision is UNSET else model.revision)
    if _means_cpu(config.device):
        await trio.to_thread.run_sync(plan_execution, config, spec, hub_model.pretrained.config)
        return
    # A process that has asked a GPU for its free memory occupies some of it until the process exits.
    process = TrainerProcess()
    try:
        await process.connect()
        await process.ask(CheckFit(canonical_bytes(spec), config, hub_model.pretrained.config), NoneType)
    finally:
        process.kill()


def _means_cpu(device: str) -> bool:
    """Counting the GPUs creates no context on them."""
    if device == "auto":
        return not torch.cuda.device_count() and not torch.backends.mps.is_available()
    return device.startswith("cpu")
