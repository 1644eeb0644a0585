"""Control-socket handlers of a training node. Only ``evaluate`` and a raw ``sample`` pause training for long."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import trio
from torch import Tensor
from torch.nn import Parameter

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.daemon.contact_handlers import ContactHandlers
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.control.socket import (
    Evaluate,
    GetLogs,
    Handler,
    HandOver,
    MergeNow,
    PreviewMerge,
    VerifyLogs,
)
from gossamer.node.daemon.generation import TextGenerator
from gossamer.node.daemon.lobby import Lobby
from gossamer.node.daemon.monitoring.recorder import HistoryRecorder
from gossamer.node.history.training_record import training_record
from gossamer.node.mode import Mode, Weights
from gossamer.node.model.base_location import base_files
from gossamer.node.model.export_request import Export
from gossamer.node.model.results import write_result
from gossamer.node.node import Node
from gossamer.node.status import LogStatus, LogVerification, MergePreview, MergeReport, NodeStatus
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.tasks import Task

T = TypeVar("T")

MERGE_NOW_TIMEOUT_S = 120.0
OUT_OF_MEMORY_REMEDY = "use an export on another machine: gossamer export --out FOLDER"


class NodeHandlers(ContactHandlers):
    def __init__(
        self, node: Node[Mode], task: Task, lobby: Lobby, recorder: HistoryRecorder, name: str
    ) -> None:
        super().__init__(node, name, node.stop)
        self._node = node
        self._mode = node.mode
        self._task = task
        self._parameters = list(task.model.parameters())
        """Listed once, because an evaluation temporarily replaces the model's parameters."""
        self._lobby = lobby
        self._recorder = recorder
        self._generator = TextGenerator(node, task, self._on_training_worker)

    def with_stop_now(self, stop_now: Callable[[], None]) -> NodeHandlers:
        self._stop_now = stop_now
        return self

    def handlers(self) -> dict[str, Handler]:
        return super().handlers() | {
            "start": self._lobby.start,
            "merge_now": self.merge_now,
            "foretell_merge": self.preview_merge,
            "export": self.export,
            "evaluate": self.evaluate,
            "sample": self._generator.sample,
            "chat": self._generator.chat,
            "logs": self.logs,
            "verify_logs": self.verify_logs,
        }

    def snapshot(self) -> NodeStatus:
        task, parameters = self._task, self._parameters
        trained = _count(parameter for parameter in parameters if parameter.requires_grad)
        status = describe(
            self._node,
            device=str(parameters[0].device),
            parameters=_count(parameters),
            parameters_trained=trained if trained < _count(parameters) else None,
            data=task.summary,
            held_out_bytes=task.held_out_bytes,
            held_out_digest=task.held_out_digest.hex(),
            unit=task.unit,
            name=self._name,
        )
        return self._recorder.annotate(self._lobby.annotate(status))

    async def hand_over(self, request: HandOver) -> dict[str, Any]:
        """Wait until stopping loses no work, then stop so that another process can take over."""
        with trio.move_on_after(request.wait_s) as waiting:
            await self._mode.wait_settled()
        await super().hand_over(request)
        return {"settled": not waiting.cancelled_caught}

    async def merge_now(self, _: MergeNow) -> MergeReport:
        return await self._mode.merge_now(MERGE_NOW_TIMEOUT_S)

    async def preview_merge(self, request: PreviewMerge) -> MergePreview:
        return await self._mode.preview_merge(request.bytes_max)

    async def export(self, request: Export) -> dict[str, Any]:
        weights = await self._mode.weights(request.which)
        provenance = self._mode.provenance(request.which)
        if frozen := await self._on_training_worker(self._frozen_adapters):
            weights = replace(weights, tensors={**weights.tensors, **frozen})
        base = await base_files(self._node.runtime.disk)
        status = self.snapshot()  # This also brings the history up to date.
        return await trio.to_thread.run_sync(
            partial(
                write_result,
                request,
                self._node.spec,
                self._task,
                weights,
                data=self._task.summary,
                provenance=provenance,
                record=training_record(self._recorder.history, status.curve),
                base_files=base,
                plain_completions=isinstance(self._task, LanguageTask)
                and self._task.trains_plain_completions,
            )
        )

    async def evaluate(self, request: Evaluate) -> dict[str, Any]:
        weights = await self._mode.weights(request.which)
        loss = await self._on_training_worker(
            lambda: held_out_loss(self._task, self._on_device(weights), request.bytes_max)
        )
        if request.which != "live" and request.bytes_max is None:
            await self._mode.record_loss(weights, loss)
        held_out_bytes = self._task.held_out_bytes
        return {
            "loss": loss,
            "unit": self._task.unit,
            "held_out_bytes": min(held_out_bytes, request.bytes_max or held_out_bytes),
            "held_out_digest": self._task.held_out_digest.hex(),
        }

    async def logs(self, _: GetLogs) -> list[LogStatus]:
        return self._mode.describe_logs()

    async def verify_logs(self, _: VerifyLogs) -> LogVerification:
        return await self._mode.verify_logs()

    def _frozen_adapters(self) -> dict[str, Tensor]:
        """Copy the matrices that ``freeze_a`` does not train, because an export's thread must not use the device."""
        return {
            name: parameter.detach().cpu()
            for name, parameter in self._task.model.named_parameters()
            if ".lora_A." in name and not parameter.requires_grad
        }

    def _on_device(self, weights: Weights) -> dict[str, Tensor]:
        device = next(self._task.model.parameters()).device
        return {name: tensor.to(device) for name, tensor in weights.tensors.items()}

    async def _on_training_worker(self, work: Callable[[], T]) -> T:
        runtime = self._node.runtime
        with explain_out_of_memory("running the model", remedy=OUT_OF_MEMORY_REMEDY):
            return await runtime.compute.run(work, worker="train", cost_s=runtime.costs.evaluate_s)


def _count(parameters: Iterable[Parameter]) -> int:
    return sum(parameter.numel() for parameter in parameters)
