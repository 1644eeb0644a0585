"""Tells visitors what joining this node's swarm would involve, and marks its advert once the run has finished."""

import contextlib
from collections.abc import Callable
from functools import partial

import trio

from gossamer.common.errors import CallRefused
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.discovery.messages import (
    FINISHED,
    LAYOUT_PROTOCOL,
    MODEL_CONFIG_CHARS_MAX,
    OVERVIEW_PROTOCOL,
    TRAINING,
    WAITING,
    Layout,
    Overview,
    WantLayout,
    WantOverview,
)
from gossamer.node.base.base import files_ref, weights_ref
from gossamer.node.mode import Mode
from gossamer.node.model.layouts import pack_layout
from gossamer.node.node import Node
from gossamer.node.status import NodeStatus
from gossamer.p2p.transport import PeerId
from gossamer.training.models.pretrained import Pretrained

DAY_S = 86400
COUNT_MAX = 2**53
FRESH_S = 1.0
"""An answer is reused for this long, because any peer may ask, and a large swarm's status is costly."""


class OverviewServer:
    def __init__(self, node: Node[Mode], snapshot: Callable[[], NodeStatus]) -> None:
        self._node = node
        self._snapshot = snapshot
        self._lock = trio.Lock()
        self._model: tuple[str, int] | None = None
        self._latest: tuple[Overview, float] | None = None

    async def run(self) -> None:
        self._node.contact.swarm.serve(OVERVIEW_PROTOCOL, WantOverview, self._answer)
        if (layout := self._node.mode.layout()) is not None:
            answer = partial(self._answer_layout, pack_layout(layout))
            self._node.contact.swarm.serve(LAYOUT_PROTOCOL, WantLayout, answer)
        await self._node.mode.wait_finished()
        self._node.contact.advertise_as_finished()

    def _check(self, peer: PeerId, request: WantOverview | WantLayout) -> None:
        contact = self._node.contact
        contact.reputation.check_not_blocked(peer)
        if request.run not in (contact.run_id, contact.first_run_id):
            raise CallRefused("wrong-run", "this node takes part in another run")

    async def _answer_layout(self, layout: Layout, peer: PeerId, request: WantLayout) -> Layout:
        self._check(peer, request)
        return layout

    async def _answer(self, peer: PeerId, request: WantOverview) -> Overview:
        self._check(peer, request)
        async with self._lock:
            self._model = self._model or await self._base_model()
        if self._latest is None or trio.current_time() - self._latest[1] > FRESH_S:
            self._latest = self._overview(*self._model), trio.current_time()
        return self._latest[0]

    async def _base_model(self) -> tuple[str, int]:
        """Return the base model's config, and the size of its files."""
        files, weights = files_ref(self._node.spec), weights_ref(self._node.spec)
        config, size = "", sum(ref.size for ref in (files, weights) if ref is not None)
        size += self._node.mode.subspace_bytes()
        if files is not None:
            with contextlib.suppress(BlobMissing):
                blob = bytes(await self._node.store.view(files))
                pretrained = await trio.to_thread.run_sync(Pretrained.from_bytes, blob)
                config, size = pretrained.config, size + sum(file.size for file in pretrained.weights)
        return config if len(config) <= MODEL_CONFIG_CHARS_MAX else "", size

    def _overview(self, config: str, model_bytes: int) -> Overview:
        node, status = self._node, self._snapshot()
        steps = [status.step, *(peer.step for peer in status.peers if peer.state == "alive")]
        step = status.run_step or sorted(steps)[len(steps) // 2]
        merge_bytes = node.mode.merge_bytes(members=len(steps) + 1)
        step_s = node.spec.exchange.every_steps / node.steps_per_s if node.steps_per_s else None
        return Overview(
            state={"finished": FINISHED, "waiting": WAITING}.get(status.phase, TRAINING),
            members=len(steps),
            step=step,
            remaining_s=_count(status.remaining_s),
            trained=status.parameters_trained or status.parameters,
            model_bytes=min(model_bytes, COUNT_MAX),
            model_config=config,
            merge_bytes=_count(merge_bytes),
            bytes_per_day=_count(daily_traffic(status, merge_bytes, step_s)),
        )


def daily_traffic(status: NodeStatus, merge_bytes: float | None, steps_s: float | None) -> float | None:
    """Estimate the bytes that a newcomer would send in a day, or return None if nothing indicates them yet.

    ``steps_s`` is the time of the fewest steps between two merges. Without the adaptive schedule, the estimate is
    this node's own traffic so far.
    """
    if status.pace is not None:
        if merge_bytes is None or steps_s is None:
            return None
        return DAY_S * merge_bytes / max(status.pace.interval_s, steps_s)
    has_company = any(peer.state == "alive" for peer in status.peers)
    return DAY_S * status.bytes_sent / status.uptime_s if has_company and status.uptime_s else None


def _count(value: float | None) -> int | None:
    return None if value is None else round(min(max(value, 0), COUNT_MAX))
