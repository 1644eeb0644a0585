"""Pins the base model in the spec of a new run, which gives the run its id.

It imports torch only when there is work to do, because a rendezvous must not load it.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from gossamer.common.imports import large_imports
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.starting.planner import Planner
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, spec_from_bytes
from gossamer.training.spec.sections import OneByteSpec

if TYPE_CHECKING:
    from gossamer.node.daemon.trainer_process import TrainerProcess


class StoppedEarly(Exception):
    """The user stopped the node before it had started."""


def needs_base_model(spec: RunSpec, *, explicit: bool) -> bool:
    if isinstance(spec.model, HuggingFaceSpec):
        return not spec.model.files or bool(spec.one_byte and not spec.one_byte.base)
    if isinstance(spec.one_byte, OneByteSpec):
        return explicit and not spec.one_byte.base
    return explicit and not spec.start


@contextlib.contextmanager
def inspecting_trainer(
    spec: RunSpec, adapt_commands: Callable[[str], str] = str, planner: Planner | None = None
) -> Iterator[TrainerProcess | None]:
    """Start the trainer early if ``spec`` has a Hugging Face model to resolve, or take over the ``planner``'s process.

    This process then neither imports the model's libraries nor occupies GPU memory by asking how much is free.
    """
    if spec.probes_weights or not needs_base_model(spec, explicit=False):
        if planner:
            planner.close()
        yield None
        return
    with large_imports():
        from gossamer.node.daemon.trainer_process import TrainerProcess

    trainer = TrainerProcess(adapt_commands, planner.hand_over() if planner else None)
    try:
        yield trainer
    finally:
        trainer.kill()


def resolve_base_model(
    spec: RunSpec,
    config: NodeConfig,
    *,
    explicit: bool,
    home: Home | None = None,
    trainer: TrainerProcess | None = None,
) -> RunSpec:
    """Return ``spec`` with its base model resolved from ``base_path`` or the Hub, unless the spec already pins it.

    ``explicit`` is true if ``base_path`` comes from the command line rather than from a setting, which may be
    meant for other runs. ``home`` is used to find runs that have already started. A ``trainer`` does the work
    in its own process.
    """
    if not needs_base_model(spec, explicit=explicit):
        return spec
    with large_imports():
        from gossamer.node.daemon.context import run_with_status
        from gossamer.node.trainer.building import check_data

    find = partial(pin_base_model, spec, config, home, trainer)
    if home is None:
        return trio.run(find)
    check_data(home, config, spec)
    resolved: RunSpec | None = trio.run(run_with_status, home, config.name, spec, find)
    if resolved is None:
        raise StoppedEarly
    return resolved


async def pin_base_model(
    spec: RunSpec, config: NodeConfig, home: Home | None, trainer: TrainerProcess | None
) -> RunSpec:
    """Do the work of ``resolve_base_model``, without answering on the home's control socket meanwhile."""
    from gossamer.node.daemon.monitoring.activity import ACTIVITY
    from gossamer.node.shared_data.origins import origin_of
    from gossamer.node.trainer.calibrating import pin_spec
    from gossamer.node.trainer.protocol import Resolve

    origins = [origin_of(home, source) for source in spec.mixed_sources] if home else []
    if trainer is None:
        return await pin_spec(spec, config, home, origins, ACTIVITY.set)
    return spec_from_bytes(await trainer.ask(Resolve(canonical_bytes(spec), config, home, origins), bytes))


def base_of(model: str, spec: RunSpec) -> Path | None:
    """Return the folder that ``spec`` starts from, or None for a whole model on the Hub."""
    if os.path.isabs(model):
        return Path(model)
    if isinstance(spec.model, HuggingFaceSpec) and spec.model.lora and spec.model.lora.from_adapter:
        from gossamer.node.base.base import AdaptersOnHub
        from gossamer.node.downloads import hub

        return trio.run(AdaptersOnHub(trio.run(hub.find_model, model, None)).download)
    return None
