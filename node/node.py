"""Node: the base class of a training member. It opens the root nursery, in which all of the node's tasks run.

It provides what both modes need: membership, blob serving, and the startup and shutdown order. Discovery and
gossip are in ``node.contact``, and the modes in ``node.weights.gossip_node`` and
``node.one_byte.one_byte_node``.

Invariants:

* The network never blocks training.
* Only the training worker writes weights.
* A graceful stop sends a goodbye and checkpoints the last step, and each of its stages has a timeout.
"""

from __future__ import annotations

import abc
import math
from dataclasses import dataclass
from typing import Literal

import structlog
import trio
from torch import Tensor

from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.members import HEARTBEAT_S_MIN, heartbeat_interval_s
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.contact import Contact
from gossamer.node.loss_monitor import SMOOTHING_STEPS, LossMonitor
from gossamer.node.persistent_state import NodeState
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()

HEARTBEAT_GROWTH = 4.0
"""The heartbeat interval starts short, whatever the swarm's size, and grows by this factor. A peer counts us
as alive once it has seen two heartbeats: nearby peers do so at once, and distant ones after a later
heartbeat.
"""
ADDRESS_POLL_S = 10.0
"""How often to check whether this machine's addresses changed. Peers cannot dial it until they learn the new ones."""
STOP_TIMEOUT_S = 8.0
GOODBYE_S = 2.0
DRAIN_S = 3.0
"""How long a stopping node continues running transfers. It may be the last holder of a merge's results."""
LATE_S_MAX = 0.25
"""How much delay a rate-limited transfer may catch up on. It competes with training for the CPU."""
STALL_S, STALL_STEPS = 600.0, 20.0
"""Training counts as stalled after both STALL_S and STALL_STEPS times the usual step time without a step."""
HEARTBEAT_LOSS_MAX = 1e9
"""The highest loss that a heartbeat can carry. Peers treat a higher value as hostile."""


WeightsKind = Literal["live", "anchor"]


@dataclass(frozen=True, slots=True, eq=False)
class Weights:
    """A copy of a model's fp32 tensors by name, and a hash with which users can compare nodes."""

    tensors: dict[str, Tensor]
    hash: bytes


class Node(Contact):
    """The base of both modes. Built by ``node.daemon.node_daemon`` in production and by the simulator's world."""

    def __init__(
        self,
        runtime: Runtime,
        options: NodeOptions,
        *,
        spec: RunSpec,
        state: NodeState,
        blobs: BlobServer | None = None,
    ) -> None:
        """``blobs`` is a blob server that is already running, which this node takes over."""
        transport, disk, rng = runtime.transport, runtime.disk, runtime.rng
        super().__init__(
            transport=transport,
            disk=disk,
            signer=runtime.signer,
            rng=rng,
            options=options,
            spec=spec,
            incarnation=state.incarnation,
            wall_time_s=runtime.wall_time_s,
        )
        self.runtime = runtime
        self._agent = options.agent
        self._stopping = trio.Event()
        self._held = False
        self._withdrawn = False
        self._progress = ChangeNotifier()
        self.checkpoints = Checkpoints(disk)
        self._download_limiter = rate_limiter_for(options.download_bytes_per_s_max)
        self.blob_server = blobs or open_blobs(transport, disk, options)
        self.blob_server.reputation = self.reputation
        self.store = self.blob_server.store
        self.fetcher = BlobFetcher(
            transport=transport,
            reputation=self.reputation,
            limits=self.limits,
            rng=rng,
            reach=self.connections.reach,
        )

        self.phase = "starting"
        self.losses = LossMonitor(spec)
        self.tokens_per_s = 0.0
        self.steps_per_s = 0.0
        self._stepped_s = trio.current_time()
        """When the last step ended."""
        self._problem = ""

    # --- implemented by each mode -------------------------------------------------------------------------------------

    @property
    @abc.abstractmethod
    def step(self) -> int:
        """Steps taken since the run began."""

    @property
    @abc.abstractmethod
    def tokens(self) -> int:
        """Tokens trained on since the run began."""

    @abc.abstractmethod
    def log_counters(self) -> dict[str, int]:
        """Return the counters to include in progress log lines."""

    @abc.abstractmethod
    async def weights(self, which: WeightsKind) -> Weights:
        """Return the live weights (``live``) or the last merge's global weights (``anchor``). Raises GossamerError."""

    @abc.abstractmethod
    async def wait_finished(self) -> None:
        """Wait until the run is complete and its result is on disk."""

    @abc.abstractmethod
    def _heartbeat(self) -> Heartbeat:
        """Build this node's current heartbeat."""

    @abc.abstractmethod
    async def _restore(self) -> None:
        """Restore the mode's state from disk. The blob store and the address book are already loaded."""

    @abc.abstractmethod
    def _start_tasks(self, nursery: trio.Nursery) -> None:
        """Start the mode's tasks."""

    @abc.abstractmethod
    async def wait_settled(self) -> None:
        """Wait for a moment at which the node can stop without losing work."""

    async def _withdraw(self) -> None:
        """Finish, within a few seconds, any work that other members depend on. Called before the goodbye."""

    @abc.abstractmethod
    async def _persist(self) -> None:
        """Persist the mode's state, within ``STOP_TIMEOUT_S`` plus the duration of one step."""

    # --- starting and stopping --------------------------------------------------------------------------------

    def stop(self) -> None:
        """Ask the node to say goodbye, checkpoint and shut down, which makes ``run`` return."""
        self._stopping.set()

    def hold_training(self) -> None:
        """Delay training until ``release_training``. Call this before ``run``. The node is a member in the meantime."""
        self._held = True

    def release_training(self) -> None:
        """Let a held node start training. Idempotent."""
        self._held = False
        self._progress.notify()

    async def _wait_for_release(self) -> None:
        while self._held and not self._stopping.is_set():
            self.phase = "waiting"
            await self._progress.wait()

    async def run(self) -> None:
        """Run until ``stop`` is called. Cancellation skips the checkpoint and the goodbye."""
        await self.store.load()
        await self.book.load()
        await self._restore()
        self._publish_heartbeat()
        self.blob_server.serve()
        self.reachability.on_change(self._publish_heartbeat)
        async with trio.open_nursery() as nursery:
            self._start_networking(nursery)
            nursery.start_soon(self._beat)
            nursery.start_soon(self._announce_address_changes)
            nursery.start_soon(self.fetcher.partial_downloads.run_expiry)
            self._start_tasks(nursery)
            await self._stopping.wait()
            self.phase = "stopping"
            await self._withdraw()
            self._withdrawn = True
            await self._say_goodbye()
            serve_until_s = trio.current_time() + DRAIN_S
            await self._persist()
            with trio.move_on_at(serve_until_s):
                await self.blob_server.wait_idle()
            nursery.cancel_scope.cancel()

    async def _say_goodbye(self) -> None:
        """Publish a goodbye heartbeat. It stays in effect until a later heartbeat replaces it."""
        self._publish_heartbeat()
        with trio.move_on_after(GOODBYE_S):
            await self.anti_entropy.sync_with_all()

    def resume(self) -> None:
        """Rejoin the swarm and retract the goodbye."""
        super().resume()
        self._publish_heartbeat()

    def _report_problem(self, text: str) -> None:
        self._problem = text
        log.warning("problem", text=text)

    # --- members ------------------------------------------------------------------------------------------------------

    @property
    def _leaving(self) -> bool:
        """True if the node is stopping or paused, so that other members should not count on it."""
        return self._withdrawn or bool(self.reputation.pause_reason)

    def _heartbeat_of(self, peer: PeerId) -> Heartbeat | None:
        return self.registers.body_of(peer, "heartbeat", Heartbeat)

    def _publish_heartbeat(self) -> None:
        self.registers.publish("heartbeat", self._heartbeat(), trio.current_time())

    async def _beat(self) -> None:
        pause_s = HEARTBEAT_S_MIN
        while True:
            await trio.sleep(pause_s)
            self._publish_heartbeat()
            pause_s = min(
                HEARTBEAT_GROWTH * pause_s, heartbeat_interval_s(len(self.swarm.alive()), self.pace)
            )

    async def _announce_address_changes(self) -> None:
        while True:
            await trio.sleep(ADDRESS_POLL_S)
            heartbeat = self._heartbeat_of(self.local)
            addresses = self.transport.local.addresses[: self.limits.addresses_per_peer_max]
            if heartbeat is not None and heartbeat.addresses != list(addresses):
                self._publish_heartbeat()
                # The neighbours' reachability confirmations applied to the old network.
                self.reachability.mapped_at(self.reachability.mapped)

    # --- training speed and loss --------------------------------------------------------------------------------------

    @property
    def loss(self) -> float | None:
        return self.losses.loss

    def _stall_problem(self) -> str:
        stalled_s = trio.current_time() - self._stepped_s
        timeout_s = max(STALL_S, STALL_STEPS / self.steps_per_s if self.steps_per_s else math.inf)
        if self.phase != "training" or stalled_s < timeout_s:
            return ""
        return (
            f"no step has finished for {stalled_s / 60:.0f} minutes, though steps took {1 / self.steps_per_s:.3g} s"
            " before. The device may be hung. To test it, run: gossamer doctor"
        )

    def _record_steps(self, steps: int, tokens: int, loss: float, elapsed_s: float) -> None:
        """Update the smoothed loss and speed after ``steps`` steps.

        ``elapsed_s`` includes time spent queued for the training worker, so the advertised speed does too.
        """
        self._stepped_s = trio.current_time()
        self.losses.update(self.step, steps, loss)
        keep = math.exp(-steps / SMOOTHING_STEPS)
        speed = steps / elapsed_s
        self.steps_per_s = speed if self.steps_per_s == 0.0 else keep * self.steps_per_s + (1 - keep) * speed
        self.tokens_per_s = self.steps_per_s * tokens / steps


def open_blobs(transport: Transport, disk: Disk, options: NodeOptions) -> BlobServer:
    """Return a server for the blobs on ``disk``. It starts answering when ``serve`` is called."""
    return BlobServer(
        transport=transport,
        store=BlobStore(disk, quota_bytes=options.store_bytes_max),
        reputation=PeerReputation(),
        pacer=rate_limiter_for(options.upload_bytes_per_s_max),
    )


def rate_limiter_for(bytes_per_s_max: int) -> RateLimiter | None:
    """Return a rate limiter, or None if the limit is 0."""
    return RateLimiter(bytes_per_s_max, late_s_max=LATE_S_MAX) if bytes_per_s_max else None
