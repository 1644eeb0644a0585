"""The specs that ``train new`` writes for a model on a CPU, and production learners for them."""

import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import msgspec
import trio
from torch import Tensor

from benchmarks.one_byte.fine_tuning.data import KINDS, data_file
from benchmarks.quality.trials import with_overrides
from gossamer.node.base.base import model_from_hub, spec_based_on
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.length import with_warmup_for
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.tasks import Task, build_task, init_generator, load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.adapter_learner import AdapterLearner
from gossamer.training.one_byte.calibration import calibrate
from gossamer.training.one_byte.subspace import Subspace
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import RunSpec

MODELS = {
    "distilgpt2": ("distilbert/distilgpt2", "2290a62682d06624634c1f46a6ad5be0f47f38aa"),
    "pythia-70m": ("EleutherAI/pythia-70m", "a39f36b100fe8a5377810d56c3f4789b9c53ac42"),
    "pythia-14m": ("EleutherAI/pythia-14m", "cf967c0a9a04383db6f7b1108d86b2962634b4ac"),
}


@dataclass(frozen=True, slots=True)
class Job:
    model: str
    seed: int
    steps: int
    changes: tuple[str, ...] = ()
    """Overrides of the one-byte spec, such as ``one_byte.step_size=0.05``."""
    kind: str = KINDS[0]
    """The founder's kind of data."""

    def spec(self, *, one_byte: bool, lora: bool = True) -> RunSpec:
        based = _based(self.model)[0].model
        assert isinstance(based, HuggingFaceSpec)
        layers = inspect_config(_based(self.model)[1].config, based.context).layers
        adapters = defaults.one_byte_adapters(layers) if one_byte else LoraSpec()
        model = msgspec.structs.replace(based, lora=adapters if lora else msgspec.UNSET)
        spec = defaults.fine_tuning_run(
            "compared",
            model=model,
            source="jsonl",
            parameters=model.parameters,
            accelerated=False,
            one_byte=one_byte,
        )
        spec = msgspec.structs.replace(with_warmup_for(spec, self.steps), seed=self.seed)
        return with_overrides(spec, self.changes) if one_byte else spec

    def task(self, spec: RunSpec, kind: str) -> Task:
        """All methods read the same batches, because their order depends only on the seed."""
        _, pretrained, folder = _based(self.model)
        location = DataLocation(
            data_file(kind), cache=Path(tempfile.gettempdir()) / "gossamer-one-byte-tokens"
        )
        return build_task(
            spec,
            load_data(spec, location),
            part=None,
            seed=b"%d" % self.seed,
            generator=init_generator(spec, ""),
            device=resolve_device("cpu"),
            pretrained=pretrained,
            folder=folder,
        )

    def plan(self, spec: RunSpec, **settings: object) -> MemoryPlan:
        config = NodeConfig(device="cpu", base_precision="fp32", **settings)
        return plan_execution(config, spec, _based(self.model)[1].config)

    def lora_trainer(self, kind: str, peer: str = "") -> Trainer:
        spec = self.spec(one_byte=False)
        task, run = self.task(spec, kind), b"%d" % self.seed
        return Trainer(spec, task, self.plan(spec), run=run, peer=peer)

    def learner(self, kind: str, run: bytes, *, forward_only: bool = False) -> AdapterLearner:
        spec = self.spec(one_byte=True)
        plan = self.plan(spec, forward_only=forward_only)
        trainer = SubspaceTrainer(spec, self.task(spec, kind), plan, run=run, peer="")
        subspace = Subspace(self.calibration()[0], trainer.layers, spec.lora)
        trainer.use_subspace(subspace)
        return AdapterLearner(spec, trainer, subspace, run=run)

    def calibration(self) -> tuple[bytes, float]:
        """Return the subspace for the founder's data, and the CPU seconds that it took."""
        return _calibration(replace(self, steps=1))

    def loss(
        self, weights: Mapping[str, Tensor], kind: str, bytes_max: int | None, *, one_byte: bool = False
    ) -> float:
        """Return the held-out loss of the base model with the adapters that an export would hold."""
        return held_out_loss(_judge(replace(self, seed=0, steps=1), kind, one_byte), dict(weights), bytes_max)


@cache
def _based(model: str) -> tuple[RunSpec, Pretrained, Path]:
    name, revision = MODELS[model]
    section = HuggingFaceSpec(
        name=name, revision=revision, lora=LoraSpec(), context=defaults.CPU_SHORT_CONTEXT
    )
    spec = RunSpec(name="compared", init="shared", model=section)
    _, folder = trio.run(model_from_hub, spec, section)
    return trio.run(spec_based_on, spec, folder), Pretrained.read(folder), folder


@cache
def _calibration(job: Job) -> tuple[bytes, float]:
    spec = job.spec(one_byte=True)
    # A founder calibrates on other batches than the first ones that it trains on.
    task = replace(job, seed=job.seed + 1000).task(spec, job.kind)
    trainer = SubspaceTrainer(spec, task, replace(job.plan(spec), fast_paths=False), run=b"", peer="")
    began_s = time.process_time()
    return calibrate(trainer, spec.seed, lambda done, total: None), time.process_time() - began_s


@cache
def _judge(job: Job, kind: str, one_byte: bool) -> Task:
    """The adapters' rank differs between the modes, and with it their scaling."""
    return job.task(job.spec(one_byte=one_byte), kind)
