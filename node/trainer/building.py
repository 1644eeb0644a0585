"""Builds the built-in trainer from a node's settings. This runs in the trainer's process."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import structlog
import torch

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.home.config import NodeConfig
from gossamer.node.hub_data import local_data
from gossamer.node.model.execution_plan import plan_execution
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.data.columns import Columns
from gossamer.training.data.corpus import DataLocation, UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.inner.execution import streaming_of
from gossamer.training.inner.language_task import source_of
from gossamer.training.inner.memory_plan import MemoryPlan, smaller_weights_remedy
from gossamer.training.inner.tasks import build_task, load_data
from gossamer.training.inner.trainer import Trainer, init_generator, resolve_device, unused_gpu
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id, spec_from_bytes
from gossamer.training.spec.sections import StdlibDataSpec, reader_of

log = structlog.get_logger()


class TrainerBuilder:
    """Each method is one stage, so that the node can download the model in the meantime. All raise GossamerError.

    ``set_activity`` tells the user what takes the time.
    """

    def __init__(self, setup: Prepare, set_activity: Callable[[str], None]) -> None:
        self.spec = spec_from_bytes(setup.spec)
        self._setup = setup
        self._config = setup.config
        self._set_activity = set_activity
        self._pretrained: Pretrained | None = None
        self._plan: MemoryPlan | None = None

    def check(self) -> None:
        warn_of_unused_gpu(self._config)
        check_data(self._setup.data_folder, self._config, self.spec)

    def plan(self, pretrained: Pretrained | None) -> None:
        self._pretrained = pretrained
        model = pretrained.config if pretrained else None
        self._plan = plan_execution(self._config, self.spec, model, download_folder=self._setup.run_folder)

    def build(self, folder: Path | None) -> Trainer:
        log.info("loading the model and the data")
        remedy = smaller_weights_remedy(resolve_device(self._config.device).type, self._plan)
        with explain_out_of_memory("loading the model", remedy=remedy):
            return self._build(folder)

    def _build(self, folder: Path | None) -> Trainer:
        spec, config, plan, run, peer = (
            self.spec,
            self._config,
            self._plan,
            run_id(self.spec),
            self._setup.peer,
        )
        data = load_data(spec, data_location(self._setup.data_folder, config, spec))
        task = build_task(
            spec,
            data,
            part=config.part,
            seed=run + peer.encode(),
            generator=init_generator(spec, peer),
            device=resolve_device(config.device),
            pretrained=self._pretrained,
            folder=folder,
            base_dtype=plan.base_dtype if plan else "fp32",
            streaming=streaming_of(plan),
        )
        if task.summary:
            log.info("learning from", data=task.summary)
        if plan:
            log.info("training", how=plan.summary)
        self._set_activity("loading the model")
        if config.threads:
            torch.set_num_threads(config.threads)
        return Trainer(
            spec, data, run=run, peer=peer, part=config.part, device=config.device, task=task, plan=plan
        )


def warn_of_unused_gpu(config: NodeConfig, adapt_commands: Callable[[str], str] = str) -> None:
    # Most integrated graphics can never be used, which is not worth a warning at every start.
    if (unused := unused_gpu(config.device)) and unused.fix:
        log.warning(f"training on the CPU: {unused.what}", why=unused.why, fix=adapt_commands(unused.fix))


def check_data(data_folder: Path, config: NodeConfig, spec: RunSpec) -> None:
    """Raise DataError if a Hugging Face run has no usable data, before minutes are spent on loading the model."""
    source = source_of(spec.data)
    if isinstance(spec.model, HuggingFaceSpec) and source != "stdlib":
        next(UserData(source, data_location(data_folder, config, spec), ReadReport()).documents(ReadReport()))


def data_location(data_folder: Path, config: NodeConfig, spec: RunSpec) -> DataLocation:
    """Return where this node's data is. ``data_folder`` is the home's."""
    if isinstance(spec.data, StdlibDataSpec):
        return DataLocation(config.data_path, cache=data_folder / "tokens")
    return DataLocation(
        config.data_path and local_data(config.data_path),
        cache=data_folder / "tokens",
        exclude=data_folder,
        columns=Columns.parse(config.columns),
        plain_completions=config.plain_completions,
    ).with_reader(reader_of(spec.data))
