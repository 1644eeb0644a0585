"""Where a node's commands find the model: in the trainer's process, in the node's own, or nowhere."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.node.base.base import files_ref
from gossamer.node.base.base_source import BaseSource
from gossamer.node.compute import Compute
from gossamer.node.daemon.context import DaemonContext
from gossamer.node.model.last_result import (
    check_has_base,
    has_plain_completions,
    model_without_weights,
)
from gossamer.node.model.requests import ModelFacts, ModelRequest, WriteExport
from gossamer.node.model.results import write_result
from gossamer.node.model.service import ModelService
from gossamer.node.runs.program_state import unmerged_tensors
from gossamer.node.runs.trained_data import read_trained_data
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.link import TrainerGone, TrainerPaused
from gossamer.node.trainer.protocol import UseModel
from gossamer.training.codecs.codec import memory_of
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.run_spec import RunSpec, needs_program, run_id


class ModelAccess(Protocol):
    @property
    def facts(self) -> ModelFacts: ...

    async def ask[T](self, request: ModelRequest, kind: type[T], weights: Mapping[str, Tensor] = {}) -> T:
        """Return the answer to ``request``, which has the type ``kind``. Raises GossamerError."""


class UnloadedModel:
    """The model of a paused node or a keeper, which is enough for an export."""

    def __init__(self, context: DaemonContext, source: BaseSource) -> None:
        self._context = context
        self._source = source

    async def build(self) -> tuple[TunedModel | None, ParameterLayout]:
        context, spec = self._context, self._context.spec
        pretrained = (
            None if (files := files_ref(spec)) is None else await self._source.pretrained(files, spec)
        )
        folder, data = context.home.run_folder(run_id(spec)), await read_trained_data(context.disk)
        return await in_thread(model_without_weights, spec, pretrained, folder, data)

    async def export(self, request: WriteExport, weights: Mapping[str, Tensor]) -> dict[str, Any]:
        spec = self._context.spec
        check_has_base(spec, self._context.home.run_folder(run_id(spec)))
        model, _ = await self.build()
        plain_completions = has_plain_completions(spec, model, self._context.config.plain_completions)
        return await in_thread(write_result, request, spec, model, dict(weights), plain_completions)


class TrainersModel:
    def __init__(self, trainer: BuiltinHandle, facts: ModelFacts, unloaded: UnloadedModel) -> None:
        self._unloaded = unloaded
        self._trainer = trainer
        self.facts = facts

    async def ask[T](self, request: ModelRequest, kind: type[T], weights: Mapping[str, Tensor] = {}) -> T:
        spans = self._trainer.layout.spans if weights else ()
        flat = [memory_of(weights[span.name].flatten()) for span in spans]
        try:
            return await in_thread(lambda: self._trainer.link().send(UseModel(request), flat).result(kind))
        except TrainerGone, TrainerPaused:
            if not self._trainer.is_released:
                raise
        if not isinstance(request, WriteExport):
            raise TrainerPaused
        return cast(T, await self._unloaded.export(request, weights))


class OwnModel:
    """The model of one-byte mode without adapters, which trains in the node's process."""

    def __init__(self, service: ModelService, compute: Compute) -> None:
        self._service = service
        self._compute = compute
        self.facts = service.facts

    async def ask[T](self, request: ModelRequest, kind: type[T], weights: Mapping[str, Tensor] = {}) -> T:
        answer = partial(self._service.answer, request, weights)
        if self._service.needs_training_thread(request):
            return cast(T, await self._compute.run(answer, worker="train", cost_s=0.0))
        return cast(T, await trio.to_thread.run_sync(answer))


class ProgramsModel:
    """A user's model, of which the node has only the weights. ``device()`` returns where the program trains."""

    def __init__(self, spec: RunSpec, run_folder: Path, device: Callable[[], str]) -> None:
        self._run_folder = run_folder
        self._spec = spec
        self._device = device
        self._facts = ModelFacts(device="", parameters=spec.model.parameters, unit="step")

    @property
    def facts(self) -> ModelFacts:
        return replace(self._facts, device=self._device())

    async def ask[T](self, request: ModelRequest, kind: type[T], weights: Mapping[str, Tensor] = {}) -> T:
        if not isinstance(request, WriteExport):
            raise needs_program(self._spec, "has a model that the node cannot run")
        unmerged = await trio.to_thread.run_sync(unmerged_tensors, self._run_folder)
        write = partial(
            write_result, request, self._spec, None, {**unmerged, **weights}, plain_completions=False
        )
        return cast(T, await trio.to_thread.run_sync(write))
