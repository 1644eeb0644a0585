"""Node: one peer of one run, in whatever mode it learns. Opens the root nursery; everything happens inside it.

Owns what every mode needs: being a member, the parts that serve others, and the order of starting and stopping; the
parts that find and hear others are ``node.contact``'s. Contains no protocol and no mathematics. The modes are
``node.weights.gossip_node`` and ``node.one_byte.one_byte_node``.

Promises: training is never stopped by the network; weights are written only in the ``train`` lane; a request to
stop ends with a goodbye and a checkpoint of the last step, and every stage of it has a timeout.
"""

from __future__ import annotations

import abc
import math
from dataclasses import dataclass
from typing import Literal

import structlog
import trio
from torch import Tensor

from gossamer.common.rate_limiter import Pacer
from gossamer.gossip.blobs.fetcher import ShardFetcher
from gossamer.gossip.blobs.server import ShardServer
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.members import HEARTBEAT_S_MIN, heartbeat_interval_s
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.progress import Progress
from gossamer.gossip.reputation import PeerLedger
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.contact import Contact
from gossamer.node.loss_monitor import SMOOTHING_STEPS, LossWatch
from gossamer.node.persistent_state import NodeState
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()

HEARTBEAT_GROWTH = 4.0
"""The first heartbeats come fast and ever less so, whatever the size of the swarm: the second one that is heard proves
that we are there, near by at once, and where news takes longer by a later one."""
ADDRESSES_LOOK_S = 10.0
"""How soon others are told that this machine is at another address: until then nobody can dial it."""
STOP_TIMEOUT_S = 8.0
GOODBYE_S = 2.0
SERVE_ON_S = 3.0
"""How long a stopping node serves transfers under way: it may be the last holder of a merge's results."""
LATE_S_MAX = 0.25
"""What a transfer under a cap makes up for: training shares the processor with it."""
STALL_S, STALL_STEPS = 600.0, 20.0
"""Training that takes no step for so long, and for so many times as long as one took before, is told of."""
LOSS_TOLD_MAX = 1e9
"""What a heartbeat can carry; a peer that sent more would be taken for hostile."""


Which = Literal["live", "anchor"]


@dataclass(frozen=True, slots=True, eq=False)
class Weights:
    """A model's fp32 tensors by name, copied, and a hash by which people tell whether two nodes hold the same."""

    tensors: dict[str, Tensor]
    hash: bytes


class Node(Contact):
    """What both modes have in common. Built by ``node.daemon.node_daemon`` in life and by netsim's world in
    simulations."""

    def __init__(
        self,
        runtime: Runtime,
        options: NodeOptions,
        *,
        spec: RunSpec,
        state: NodeState,
        shards: ShardServer | None = None,
    ) -> None:
        """``shards``: who answers for them already, and from then on for this node."""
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
        self._progress = Progress()
        self.checkpoints = Checkpoints(disk)
        self._pull_pacer = pacer_of(options.download_bytes_per_s_max)
        self.shard_server = shards or open_shards(transport, disk, options)
        self.shard_server.ledger = self.ledger
        self.store = self.shard_server.store
        self.fetcher = ShardFetcher(
            transport=transport, ledger=self.ledger, limits=self.limits, rng=rng, reach=self.links.reach
        )

        self.phase = "starting"
        self.losses = LossWatch(spec)
        self.tokens_per_s = 0.0
        self.steps_per_s = 0.0
        self._stepped_s = trio.current_time()
        """When the last step ended."""
        self._problem = ""

    # --- what a mode says, does and remembers -------------------------------------------------------------------------

    @property
    @abc.abstractmethod
    def step(self) -> int:
        """Steps taken since the run began."""

    @property
    @abc.abstractmethod
    def tokens(self) -> int:
        """What they learned from."""

    @abc.abstractmethod
    def facts(self) -> dict[str, int]:
        """Counters worth a line of the log."""

    @abc.abstractmethod
    async def weights(self, which: Which) -> Weights:
        """The model as it is now (``live``), or as the last merge left it (``anchor``). Raises GossamerError."""

    @abc.abstractmethod
    async def wait_finished(self) -> None:
        """Return once everything that the spec asks for is done and remembered."""

    @abc.abstractmethod
    def _heartbeat(self) -> Heartbeat:
        """What to tell everybody about this node."""

    @abc.abstractmethod
    async def _remember(self) -> None:
        """Take up what the disk holds of earlier lives. The parts that both modes have are loaded already."""

    @abc.abstractmethod
    def _begin(self, nursery: trio.Nursery) -> None:
        """Start the tasks of the mode."""

    @abc.abstractmethod
    async def wait_settled(self) -> None:
        """Return at a moment at which stopping costs nothing but time."""

    async def _withdraw(self) -> None:
        """Finish, within a few seconds, what the other members are counting on. The goodbye follows."""

    @abc.abstractmethod
    async def _make_durable(self) -> None:
        """Write what must outlast the process, in ``STOP_TIMEOUT_S`` and what a step takes."""

    # --- starting and stopping --------------------------------------------------------------------------------

    def stop(self) -> None:
        """Ask the node to checkpoint, say goodbye and end; ``run`` then returns."""
        self._stopping.set()

    def hold_training(self) -> None:
        """Take no step until ``release_training``. Call before ``run``; the node is a member meanwhile."""
        self._held = True

    def release_training(self) -> None:
        """Let a held node start training. Idempotent."""
        self._held = False
        self._progress.made()

    async def _wait_for_release(self) -> None:
        while self._held and not self._stopping.is_set():
            self.phase = "waiting"
            await self._progress.wait()

    async def run(self) -> None:
        """Live until ``stop`` is called. Cancelling instead skips the checkpoint and the goodbye."""
        await self.store.load()
        await self.book.load()
        await self._remember()
        self._publish_heartbeat()
        self.shard_server.serve()
        self.reachability.on_change(self._publish_heartbeat)
        async with trio.open_nursery() as nursery:
            self._keep_contact(nursery)
            nursery.start_soon(self._beat)
            nursery.start_soon(self._tell_of_moves)
            nursery.start_soon(self.fetcher.kept.watch)
            self._begin(nursery)
            await self._stopping.wait()
            self.phase = "stopping"
            await self._withdraw()
            self._withdrawn = True
            await self._say_goodbye()
            serve_until_s = trio.current_time() + SERVE_ON_S
            await self._make_durable()
            with trio.move_on_at(serve_until_s):
                await self.shard_server.wait_idle()
            nursery.cancel_scope.cancel()

    async def _say_goodbye(self) -> None:
        """A goodbye stands until a heartbeat that takes it back."""
        self._publish_heartbeat()
        with trio.move_on_after(GOODBYE_S):
            await self.anti_entropy.reconcile_with_all()

    def resume(self) -> None:
        """Come back, and take the goodbye back."""
        super().resume()
        self._publish_heartbeat()

    def _report_problem(self, text: str) -> None:
        self._problem = text
        log.warning("problem", text=text)

    # --- members ------------------------------------------------------------------------------------------------------

    @property
    def _leaving(self) -> bool:
        """Whether others are not to count on this node: it stops, or rests."""
        return self._withdrawn or bool(self.ledger.resting)

    def _heartbeat_of(self, peer: PeerId) -> Heartbeat | None:
        return self.notices.body_of(peer, "heartbeat", Heartbeat)

    def _publish_heartbeat(self) -> None:
        self.notices.publish("heartbeat", self._heartbeat(), trio.current_time())

    async def _beat(self) -> None:
        pause_s = HEARTBEAT_S_MIN
        while True:
            await trio.sleep(pause_s)
            self._publish_heartbeat()
            pause_s = min(
                HEARTBEAT_GROWTH * pause_s, heartbeat_interval_s(len(self.swarm.alive()), self.pace)
            )

    async def _tell_of_moves(self) -> None:
        while True:
            await trio.sleep(ADDRESSES_LOOK_S)
            said = self._heartbeat_of(self.local)
            addresses = self.transport.local.addresses[: self.limits.addresses_per_peer_max]
            if said is not None and said.addresses != list(addresses):
                self._publish_heartbeat()
                # What neighbours have confirmed was true of the place where this machine has been.
                self.reachability.mapped_at(self.reachability.mapped)

    # --- how fast and how well it learns --------------------------------------------------------------------------

    @property
    def loss(self) -> float | None:
        """Training loss, smoothed; None before the first step."""
        return self.losses.loss

    def _stall_problem(self) -> str:
        silent_s = trio.current_time() - self._stepped_s
        patience_s = max(STALL_S, STALL_STEPS / self.steps_per_s if self.steps_per_s else math.inf)
        if self.phase != "training" or silent_s < patience_s:
            return ""
        return (
            f"no step has ended for {silent_s / 60:.0f} minutes, and one took {1 / self.steps_per_s:.3g} s before: does"
            " the device hang? Try it: gossamer doctor"
        )

    def _took(self, steps: int, tokens: int, loss: float, elapsed_s: float) -> None:
        """Fold in what ``steps`` steps came to. Waiting for others in the lane is part of what a step takes, and so of
        the advertised speed."""
        self._stepped_s = trio.current_time()
        self.losses.took(self.step, steps, loss)
        keep = math.exp(-steps / SMOOTHING_STEPS)
        speed = steps / elapsed_s
        self.steps_per_s = speed if self.steps_per_s == 0.0 else keep * self.steps_per_s + (1 - keep) * speed
        self.tokens_per_s = self.steps_per_s * tokens / steps


def open_shards(transport: Transport, disk: Disk, options: NodeOptions) -> ShardServer:
    """The shards on ``disk``, and who answers for them once it is told to."""
    return ShardServer(
        transport=transport,
        store=ShardStore(disk, quota_bytes=options.store_bytes_max),
        ledger=PeerLedger(),
        pacer=pacer_of(options.upload_bytes_per_s_max),
    )


def pacer_of(bytes_per_s_max: int) -> Pacer | None:
    """Who keeps to a rate; nobody where it is 0."""
    return Pacer(bytes_per_s_max, late_s_max=LATE_S_MAX) if bytes_per_s_max else None
