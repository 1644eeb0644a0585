"""Control-socket handlers of a training node. The requests are defined in ``node.daemon.control.socket``.

Every handler either replies or raises a GossamerError that says what to do. None of them pauses training for
longer than one slice, except ``evaluate`` and ``sample``, which need the model.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeVar

import trio
from torch import Tensor
from torch.nn import Parameter

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.contact_handlers import ContactHandlers
from gossamer.node.daemon.control.describe import describe, describe_logs
from gossamer.node.daemon.control.socket import (
    Evaluate,
    GetLogs,
    Handler,
    HandOver,
    MergeNow,
    PreviewMerge,
    Sample,
    VerifyLogs,
)
from gossamer.node.daemon.lobby import Lobby
from gossamer.node.model.export_request import Export
from gossamer.node.model.results import write_result
from gossamer.node.model.unmerged import far_behind
from gossamer.node.node import Node, Weights
from gossamer.node.one_byte.one_byte_node import OneByteNode
from gossamer.node.status import LogStatus, LogVerification, MergePreview, MergeReport, NodeStatus
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.tasks import Task
from gossamer.training.one_byte.learner import OneByteLearner

T = TypeVar("T")

MERGE_NOW_TIMEOUT_S = 120.0


class NodeHandlers(ContactHandlers):
    def __init__(self, node: Node, task: Task, lobby: Lobby, name: str) -> None:
        super().__init__(node, name, node.stop)
        self._node = node
        self._task = task
        self._lobby = lobby

    def with_stop_now(self, stop_now: Callable[[], None]) -> NodeHandlers:
        """Set the function that stops the node immediately, and return self."""
        self._stop_now = stop_now
        return self

    def handlers(self) -> dict[str, Handler]:
        return super().handlers() | {
            "start": self._lobby.start,
            "merge_now": self.merge_now,
            "foretell_merge": self.preview_merge,
            "export": self.export,
            "evaluate": self.evaluate,
            "sample": self.sample,
            "logs": self.logs,
            "verify_logs": self.verify_logs,
        }

    def snapshot(self) -> NodeStatus:
        task = self._task
        parameters = list(task.model.parameters())
        trained = self._count_trained(parameters)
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
        return self._lobby.annotate(status)

    def _count_trained(self, parameters: Iterable[Parameter]) -> int:
        learner = self._node.learner if isinstance(self._node, OneByteNode) else None
        if isinstance(learner, OneByteLearner):  # It trains without gradients, so requires_grad is not set.
            return sum(span.stop - span.start for span in learner.state.grid.spans)
        return _count(parameter for parameter in parameters if parameter.requires_grad)

    async def hand_over(self, request: HandOver) -> dict[str, Any]:
        """Wait until stopping loses no work, then stop so that another process can take over."""
        with trio.move_on_after(request.wait_s) as waiting:
            await self._node.wait_settled()
        await super().hand_over(request)
        return {"settled": not waiting.cancelled_caught}

    async def merge_now(self, _: MergeNow) -> MergeReport:
        return await self._gossip_node().merges.merge_now(MERGE_NOW_TIMEOUT_S)

    async def preview_merge(self, request: PreviewMerge) -> MergePreview:
        return await self._gossip_node().preview_merge(request.bytes_max)

    def _gossip_node(self) -> GossipNode:
        if isinstance(self._node, GossipNode):
            return self._node
        raise GossamerError(
            "there is nothing to merge in one-byte mode",
            why="nodes that have the same probes always have the same weights",
            fix="see which members are in sync: gossamer status",
        )

    async def export(self, request: Export) -> dict[str, Any]:
        node = self._node
        merges = node.merges if isinstance(node, GossipNode) else None
        behind = self._far_behind() if request.which == "anchor" else None
        written = await trio.to_thread.run_sync(
            partial(
                write_result,
                request,
                node.spec,
                self._task,
                await node.weights(request.which),
                data=self._task.summary,
                tokens=node.tokens if merges is None else merges.tokens,
                loss_at_start=merges.loss_at_start if merges else None,
                merge=merges.last if merges and request.which == "anchor" else None,
            )
        )
        return written | {"behind": behind}

    def _far_behind(self) -> dict[str, int] | None:
        node = self._node
        if not isinstance(node, GossipNode):
            return None
        merged, point = node.merge_host.tokens_at_last_merge, node.schedule.points_passed
        return far_behind(node.spec, step=node.step, tokens=node.tokens, tokens_merged=merged, point=point)

    async def evaluate(self, request: Evaluate) -> dict[str, Any]:
        weights = await self._node.weights(request.which)
        loss = await self._on_training_worker(
            lambda: held_out_loss(self._task, self._on_device(weights), request.bytes_max)
        )
        if request.which == "anchor" and request.bytes_max is None and isinstance(self._node, GossipNode):
            await self._node.merges.measured(weights.hash.hex(), loss)
        held_out_bytes = self._task.held_out_bytes
        return {
            "loss": loss,
            "unit": self._task.unit,
            "held_out_bytes": min(held_out_bytes, request.bytes_max or held_out_bytes),
            "held_out_digest": self._task.held_out_digest.hex(),
        }

    async def sample(self, request: Sample) -> dict[str, Any]:
        """Generate text from a prompt. Bytes that are not valid UTF-8 are replaced."""
        weights = await self._node.weights(request.which)

        def generate() -> tuple[bytes, float]:
            began_s = time.thread_time()
            prompt = request.prompt.encode()
            output = self._task.sample(self._on_device(weights), prompt, request.count, request.temperature)
            return output, time.thread_time() - began_s

        output, cpu_s = await self._on_training_worker(generate)
        return {"text": output.decode(errors="replace"), "cpu_s": cpu_s}

    async def logs(self, _: GetLogs) -> list[LogStatus]:
        return describe_logs(self._one_byte_node())

    async def verify_logs(self, _: VerifyLogs) -> LogVerification:
        """Verify all probe batches again, and check that the weights match them."""
        return await self._one_byte_node().keeper.verify()

    def _one_byte_node(self) -> OneByteNode:
        if not isinstance(self._node, OneByteNode):
            raise GossamerError(
                "this run has no probe logs",
                why="its nodes exchange weights and merge them (gossip mode)",
                fix="see its merges: gossamer status",
            )
        if not self._node.is_loaded:
            raise GossamerError(
                "the node is still loading its probe logs",
                why="a long run has many probes, and each is verified at startup",
                fix="try again in a minute",
            )
        return self._node

    def _on_device(self, weights: Weights) -> dict[str, Tensor]:
        device = next(self._task.model.parameters()).device
        return {name: tensor.to(device) for name, tensor in weights.tensors.items()}

    async def _on_training_worker(self, work: Callable[[], T]) -> T:
        runtime = self._node.runtime
        return await runtime.compute.run(work, worker="train", cost_s=runtime.costs.evaluate_s)


def _count(parameters: Iterable[Parameter]) -> int:
    return sum(parameter.numel() for parameter in parameters)
