"""A real model and real text, with the number of steps of the job whose merges are replayed."""

import math
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import trio
from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.merge.real_size.cases import teaching_spec
from benchmarks.quality.language.swarms import swarm_of
from benchmarks.quality.pretraining.jobs import with_steps
from benchmarks.quality.pretraining.swarms import Member, Swarm
from benchmarks.quality.pretraining.team import Team, Turns
from gossamer.common.errors import GossamerError
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.downloads import hub
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.plan import RunPlan
from gossamer.node.planning.request import RunRequest
from gossamer.node.starting.base_model import base_of, pin_base_model
from gossamer.node.trainer.building import build_trainer
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models import huggingface
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import TOKENS_PER_PARAMETER, Pretraining, is_pretraining, warmup_steps
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

CONTEXT_MIN = 16
TRAINER_MEMORY_SHARE = 0.5
"""The rest of the device's memory holds the members' weights and optimizers."""


@dataclass(frozen=True)
class CardJob:
    """Pretrains a model of ``size`` parameters, or without a size, teaches ``model`` with adapters of ``rank``."""

    model: str
    data: Path
    size: int | None
    rank: int | None
    shortened: float
    """It has this many times fewer steps than the real job."""
    home: Home = field(repr=False)
    device: str = field(repr=False)

    def swarm(self, members: int) -> Swarm:
        return Swarm((Member(),) * members) if self.size else swarm_of([Member()] * members)

    def spec(self, seed: int) -> RunSpec:
        return replace(self._spec, seed=seed)

    def _trainer(self, spec: RunSpec) -> Trainer:
        device = resolve_device(self.device)
        release_unused_models(device)
        limit = round(TRAINER_MEMORY_SHARE * detect_capabilities(device).memory)
        config = replace(self._config, memory_bytes_max=limit)
        _, folder = self._pinned
        pretrained, data_folder = Pretrained.read(folder), self.home.data_folder
        setup = Prepare(canonical_bytes(spec), config, self.home, data_folder / "trial", peer="")
        return build_trainer(
            Trainer, setup, pretrained, plan_execution(config, spec, pretrained.config), folder
        )

    def team(self, spec: RunSpec, members: int) -> Team:
        return Turns(self._trainer(spec), members)

    @property
    def _config(self) -> NodeConfig:
        return NodeConfig(device=self.device, data_path=self.data)

    @cached_property
    def plan(self) -> RunPlan:
        request = RunRequest(
            name="one-card",
            model=self.model,
            data=self.data,
            from_scratch=bool(self.size),
            size=self.size,
            lora=not self.size,
            rank=self.rank,
            sized_for="gpu",
            traffic=0,
        )
        plan = plan_run(request, self._config, lambda _: None)
        if not is_pretraining(plan.spec):
            raise GossamerError("this data would get the plan of a fine-tune", fix="pass plain text")
        return plan

    @cached_property
    def _pinned(self) -> tuple[RunSpec, Path]:
        """The planned spec with the hashes of its base model, and that model's folder."""
        planned = self.plan.spec
        config = replace(self._config, base_path=base_of(self.model, planned))
        spec = trio.run(pin_base_model, planned, config, self.home, None)
        assert isinstance(spec.model, HuggingFaceSpec)
        if self.size:
            return spec, self.home.random_base_folder(run_id(planned))
        folder = config.base_path or hub.downloaded(self.model, spec.model.revision or None)
        assert folder is not None
        return spec, folder

    @cached_property
    def _spec(self) -> RunSpec:
        """Its steps are so small that it reads as many tokens per trained value as the real job."""
        (spec, folder), swarm = self._pinned, self.swarm(1)
        assert isinstance(spec.model, HuggingFaceSpec)
        assert self.plan.model is not None
        trained, real_steps = self.plan.model.trained, swarm.real_spec().train.steps
        tokens_per_value = TOKENS_PER_PARAMETER if self.size else USUAL_TOKENS / (swarm.millions * 1e6)
        step_tokens = max(CONTEXT_MIN, tokens_per_value * trained / real_steps)
        context = min(spec.model.context, max(CONTEXT_MIN, 1 << int(math.log2(step_tokens / 2))))
        steps, batch = math.ceil(real_steps / self.shortened), round(step_tokens / context)
        if self.size:
            width = huggingface.inspect_config(Pretrained.read(folder).config, context).width
            rules = Pretraining(parameters=trained, width=width, for_gpus=True)
            return with_steps(spec, rules, steps, context=context, batch=batch)
        return replace(
            spec,
            model=replace(spec.model, context=context),
            train=replace(spec.train, steps=steps, batch=batch, accumulate=UNSET),
            optimizer=replace(teaching_spec().optimizer, warmup_steps=warmup_steps(steps)),
        )
