"""Node: a training member. It opens the root nursery, in which all of the node's tasks run.

A node holds a contact (``node.peers.contact``) for discovery and gossip, and a mode (``node.mode``) that trains and
shares the results. The node itself provides what every mode needs: heartbeats, blobs, the training speed and
loss, and the startup and shutdown order.

Invariants:

* The network never blocks training, except while a node downloads weights that will replace its own.
* Only the training worker writes weights.
* A graceful stop sends a goodbye and checkpoints the last step, and each of its stages has a timeout.
"""

import math
from collections.abc import Callable
from typing import Final

import trio
from msgspec import UNSET

from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.agent import with_device
from gossamer.gossip.membership.members import HEARTBEAT_S_MIN, heartbeat_interval_s
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import PAUSED, SEATLESS, is_paused
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.estimates.time_remaining import Forecast, SwarmSpeeds
from gossamer.node.estimates.traffic_budget import TrafficBudget
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.node.mode import Mode
from gossamer.node.peers import stewards
from gossamer.node.peers.block_list import BlockList
from gossamer.node.peers.contact import Contact, Membership
from gossamer.node.progress.loss_monitor import LossMonitor
from gossamer.node.progress.pause import Pause
from gossamer.node.progress.step_speed import SpeedSmoother
from gossamer.node.rules.following import later_run
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.state.persistent_state import NodeState
from gossamer.node.status import Phase
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.devices.card_report import CardReport
from gossamer.training.one_byte.learner import ProbeLearner
from gossamer.training.privacy.spent import PrivacySpent
from gossamer.training.spec.run_spec import RunSpec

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
"""The highest loss that a heartbeat can carry. Peers treat a higher or negative value as hostile."""


class Node[M: Mode]:
    """One member of one run. ``node.factory`` builds it."""

    def __init__(
        self,
        runtime: Runtime,
        options: NodeOptions,
        *,
        spec: RunSpec,
        state: NodeState,
        learner: TrainerHandle | ProbeLearner,
        build_mode: Callable[[Node[Mode]], M],
        pace: float,
        blobs: BlobServer | None = None,
    ) -> None:
        """``build_mode`` is called last, and may use everything of the node except its mode.

        ``pace`` slows down heartbeats and anti-entropy by that factor. ``blobs`` is a blob server that is already
        running, which this node takes over.
        """
        transport, disk, rng = runtime.transport, runtime.disk, runtime.rng
        self.contact = contact = Contact(
            transport=transport,
            disk=disk,
            signer=runtime.signer,
            rng=rng,
            options=options,
            spec=spec,
            wall_time_s=runtime.wall_time_s,
            membership=Membership(
                incarnation=state.incarnation,
                pace=pace,
                say_goodbye=self._say_goodbye,
                on_resume=self.publish_heartbeat,  # Retracts the goodbye.
            ),
        )
        self.runtime = runtime
        self.options = options
        self._learner = learner
        self._pace = pace
        self._stopping = trio.Event()
        self._withdrawn = False
        self.has_persisted = False
        """True once a graceful stop has saved the state, or has given up."""
        self.is_handing_over = False
        """True if another process or run continues from this node's checkpoint."""
        self.is_held = False
        self.lacks_seat = False
        self.awaits_undo = False
        """True while the gradients are not finite under a plan that a steward can undo."""
        self.get_device_kind: Callable[[], str] = str
        self.changed = ChangeNotifier()
        """Notified whenever training may be able to continue, or the run may have finished."""
        self.pause = Pause(runtime, options, self.changed)
        self.checkpoints = Checkpoints(disk)
        self._trained = trained = learner.size.values if isinstance(learner, TrainerHandle) else 0
        self.write_budget = WriteBudget(options.disk_bytes_per_day_max, trained)
        self.traffic_budget = TrafficBudget.of(spec, trained)
        self.block_list = BlockList(disk, contact.reputation)
        self.blob_server = blobs or open_blobs(transport, disk, options)
        self.blob_server.reputation = contact.reputation
        self.store = self.blob_server.store
        self.download_limiter = RateLimiter(options.download_bytes_per_s_max, late_s_max=LATE_S_MAX)
        self.fetcher = BlobFetcher(
            transport=transport,
            reputation=contact.reputation,
            limits=contact.limits,
            rng=rng,
            reach=contact.connections.reach,
            on_bytes=contact.members.received_from,
        )

        self.phase = Phase.STARTING
        """Set by the mode while the node runs."""
        self.losses = LossMonitor(spec)
        contact.reputation.excuses_values = self._has_diverged_by_plan
        self.tokens_per_s = 0.0
        self.steps_per_s = 0.0
        self.timed_tokens, self.timed_s = 0, 0.0
        """The tokens of this process's steps, and the time that they took."""
        self.stepped_s = trio.current_time()
        """When the last step ended."""
        self._speeds = SwarmSpeeds(spec.train.steps)
        self._smoother = SpeedSmoother()
        self.mode: Final = build_mode(self)

    @property
    def spec(self) -> RunSpec:
        """The plan in force."""
        return self.contact.spec

    def use_plan(self) -> None:
        """Start the figures afresh that depend on the plan."""
        self.traffic_budget = TrafficBudget.of(self.spec, self._trained)
        self.losses = LossMonitor(self.spec)
        self._speeds = SwarmSpeeds(self.spec.train.steps)

    def _has_diverged_by_plan(self) -> bool:
        return bool(self.spec.plan and self.spec.plan.tries_rate and self.losses.risen_steps)

    @property
    def step(self) -> int:
        return self._learner.step

    @property
    def tokens(self) -> int:
        return self._learner.tokens

    @property
    def privacy(self) -> PrivacySpent | None:
        return self._learner.privacy if isinstance(self._learner, TrainerHandle) else None

    @property
    def card(self) -> CardReport | None:
        return self._learner.card if isinstance(self._learner, TrainerHandle) else None

    @property
    def is_resting(self) -> bool:
        """True while the others count this node as paused."""
        return self.pause.is_active or self.lacks_seat

    def reconfigure(self, options: NodeOptions) -> None:
        """Replace the options while the node runs. Only those in ``LIVE_SETTINGS`` may differ."""
        before, self.options = self.options, options
        if options.upload_bytes_per_s_max != before.upload_bytes_per_s_max:
            self.blob_server.set_limiter(rate_limiter_for(options.upload_bytes_per_s_max))
        self.download_limiter.set_rate(options.download_bytes_per_s_max)
        self.write_budget.setting = options.disk_bytes_per_day_max
        self.pause.reconfigure(options)

    def problems(self) -> list[str]:
        return [problem for problem in self.mode.problems() if problem]

    def current_problem(self) -> str:
        return next(iter(self.problems()), "")

    # --- starting and stopping --------------------------------------------------------------------------------

    def stop(self) -> None:
        """Ask the node to say goodbye, checkpoint and shut down, which makes ``run`` return."""
        self.contact.is_following = False
        self._stopping.set()

    @property
    def is_stopping(self) -> bool:
        return self._stopping.is_set()

    async def wait_stopping(self) -> None:
        await self._stopping.wait()

    async def wait_saved(self) -> None:
        """Wait until a stopping node has saved its steps. Raises GossamerError as soon as it fails to."""
        while not (self.has_persisted or self.mode.save_failure()):
            await self.changed.wait()
        if failure := self.mode.save_failure():
            raise failure

    def hold_training(self) -> None:
        """Delay training until ``release_training``. Call this before ``run``. The node is a member in the meantime."""
        self.is_held = True

    def release_training(self) -> None:
        """Let a held node start training. Idempotent."""
        self.is_held = False
        self.changed.notify()

    async def wait_for_release(self) -> None:
        while self.is_held and not (self.is_stopping or self.pause.is_wanted):
            self.phase = Phase.WAITING
            await self.changed.wait()

    async def run(self) -> None:
        """Run until ``stop`` is called. Cancellation skips the checkpoint and the goodbye."""
        await self.store.load()
        await self.contact.load()
        await self.pause.load()
        await self.mode.restore()
        await self.block_list.load()
        self.publish_heartbeat()
        self.blob_server.serve()
        self.contact.reachability.on_change(self.publish_heartbeat)
        async with trio.open_nursery() as nursery:
            self.contact.start(nursery, self.mode.on_heartbeat)
            nursery.start_soon(self._beat)
            nursery.start_soon(self.pause.run)
            nursery.start_soon(self.block_list.run)
            nursery.start_soon(self._announce_address_changes)
            nursery.start_soon(self.fetcher.partial_downloads.run_expiry)
            self.mode.start(nursery)
            self.contact.follow_run(self)
            await self._stopping.wait()
            self.is_handing_over |= bool(later_run(self.spec, self.contact.stewardship.saved))
            self.phase = Phase.STOPPING
            await self.mode.withdraw()
            self._withdrawn = True
            await self._say_goodbye()
            serve_until_s = trio.current_time() + DRAIN_S
            await self.mode.persist()
            self.has_persisted = True
            self.changed.notify()
            await self.contact.book.save()
            with trio.move_on_at(serve_until_s):
                await self.blob_server.wait_idle()
            nursery.cancel_scope.cancel()

    async def _say_goodbye(self) -> None:
        """Publish a goodbye heartbeat. It stays in effect until a later heartbeat replaces it."""
        self.publish_heartbeat()
        with trio.move_on_after(GOODBYE_S):
            await self.contact.anti_entropy.sync_with_all()

    # --- members ------------------------------------------------------------------------------------------------------

    async def set_blocked(self, peer: PeerId, *, blocked: bool) -> None:
        """Block a peer, or stop blocking it and forget its offenses. Raises GossamerError."""
        stewardship = self.contact.stewardship
        if stewardship.has_stewards:
            stewards.set_blocked(stewardship, peer, blocked=blocked)
            await stewards.publish_now(stewardship)
        elif blocked:
            await self.block_list.block(peer)
        if not blocked:
            await self.block_list.unblock(peer)

    def heartbeat_of(self, peer: PeerId) -> Heartbeat | None:
        return self.contact.registers.body_of(peer, "heartbeat", Heartbeat)

    def publish_heartbeat(self) -> None:
        self.contact.registers.publish("heartbeat", self._heartbeat(), trio.current_time())

    def _heartbeat(self) -> Heartbeat:
        common = Heartbeat(
            addresses=self._addresses(),
            agent=with_device(self.options.agent, self.get_device_kind()),
            step=self.step,
            steps_total=self.spec.train.steps,
            steps_per_s=self.steps_per_s,
            tokens=self.tokens,
            loss=min(
                max(self.loss or 0.0, -HEARTBEAT_LOSS_MAX if self.spec.is_custom else 0.0), HEARTBEAT_LOSS_MAX
            ),
            # A node that is stopping, or has reached a daily limit, still sends heartbeats while it finishes merges
            # and checkpoints. They must not undo its goodbye.
            leaving=self._withdrawn or bool(self.contact.reputation.pause_reason),
            head=bytes(32),
            head_height=0,
            head_participants=0,
            probes_or_departure=0,
            vector=b"",
            state=PAUSED if self.pause.is_active else SEATLESS if self.lacks_seat else b"",
            epsilon=self.privacy.epsilon if self.privacy else UNSET,
        )
        return self.mode.heartbeat(common)

    def _addresses(self) -> list[str]:
        return list(self.runtime.transport.local.addresses[: self.contact.limits.addresses_per_peer_max])

    async def _beat(self) -> None:
        pause_s = HEARTBEAT_S_MIN
        while True:
            await trio.sleep(pause_s)
            self.publish_heartbeat()
            pause_s = min(
                HEARTBEAT_GROWTH * pause_s, heartbeat_interval_s(len(self.contact.swarm.alive()), self._pace)
            )

    async def _announce_address_changes(self) -> None:
        while True:
            await trio.sleep(ADDRESS_POLL_S)
            heartbeat = self.heartbeat_of(self.contact.local)
            if heartbeat is not None and heartbeat.addresses != self._addresses():
                self.publish_heartbeat()
                # The neighbours' reachability confirmations applied to the old network.
                self.contact.reachability.mapped_at(self.contact.reachability.mapped)

    # --- training speed and loss --------------------------------------------------------------------------------------

    @property
    def loss(self) -> float | None:
        return self.losses.loss

    def stall_problem(self) -> str:
        stalled_s = trio.current_time() - self.stepped_s
        timeout_s = max(STALL_S, STALL_STEPS / self.steps_per_s if self.steps_per_s else math.inf)
        if self.phase != Phase.TRAINING or stalled_s < timeout_s:
            return ""
        return (
            f"no step has finished for {stalled_s / 60:.0f} minutes, though steps took {1 / self.steps_per_s:.3g} s"
            " before. The device may be hung. To test it, run: gossamer doctor"
        )

    def forecasts(self) -> list[Forecast]:
        """Return the step and speed of this node and of each live member, or nothing while its speed is unknown."""
        now_s = trio.current_time()
        others = [each for each in self.contact.members.latest_heartbeats(now_s) if not is_paused(each[1])]
        return self._speeds.forecasts(self.step, self.stepped_s, others, now_s)

    def forget_speed(self) -> None:
        """Report no speed until the next step. The others then neither wait for this node nor leave it any data."""
        self.steps_per_s = self.tokens_per_s = 0.0
        self._speeds = SwarmSpeeds(self.spec.train.steps)

    def record_steps(self, steps: int, tokens: int, loss: float | None, elapsed_s: float) -> None:
        """Update the smoothed loss and speed after ``steps`` steps.

        ``elapsed_s`` includes time spent queued for the training worker, so the advertised speed does too.
        """
        self.stepped_s = trio.current_time()
        self.timed_tokens += tokens
        self.timed_s += elapsed_s
        self._speeds.own.record(self.step, self.stepped_s)
        if loss is not None:
            self.losses.update(self.step, steps, loss)
        self.steps_per_s = self._smoother.updated(self.steps_per_s, steps, elapsed_s)
        self.tokens_per_s = self.steps_per_s * tokens / steps


def open_blobs(transport: Transport, disk: Disk, options: NodeOptions) -> BlobServer:
    """Return a server for the blobs on ``disk``. It starts answering when ``serve`` is called."""
    return BlobServer(
        transport=transport,
        store=BlobStore(disk, quota_bytes=options.store_bytes_max),
        reputation=PeerReputation(),
        limiter=rate_limiter_for(options.upload_bytes_per_s_max),
    )


def rate_limiter_for(bytes_per_s_max: int) -> RateLimiter | None:
    return RateLimiter(bytes_per_s_max, late_s_max=LATE_S_MAX) if bytes_per_s_max else None
