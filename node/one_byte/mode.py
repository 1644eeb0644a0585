"""One-byte mode: a node probes random directions on its own data and applies the probes of all members.

A probe is evaluated and applied locally (``node.one_byte.applied_probes``), sealed into a signed and durable batch
(``gossip.probes.author``), broadcast (``gossip.probes.broadcast``), and then counted (``gossip.probes.logs``) and
applied on every node. There is no consensus: nodes that hold the same batches have the same weights.
"""

from collections.abc import Sequence
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.members import Member
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import is_paused
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.probes.author import ProbeAuthor
from gossamer.gossip.probes.batches import LogRules
from gossamer.gossip.probes.broadcast import LogBroadcast
from gossamer.node.base.base import files_ref, weights_ref
from gossamer.node.estimates.time_remaining import until_all_reach
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.mode import Mode
from gossamer.node.model.initial import read_initial
from gossamer.node.model.one_byte_result import check_kind
from gossamer.node.model.weights import Provenance, Weights, WeightsKind
from gossamer.node.node import STOP_TIMEOUT_S, Node
from gossamer.node.one_byte.probe_keeper import ProbeKeeper
from gossamer.node.one_byte.snapshots import ProbeSnapshots
from gossamer.node.peers.heartbeat_fields import Signals
from gossamer.node.progress.loss_monitor import advice
from gossamer.node.status import (
    FinishVotes,
    LogStatus,
    LogVerification,
    MergePreview,
    MergeReport,
    NodeStatus,
    PeerStatus,
    Phase,
    ProbeStatus,
)
from gossamer.node.trainer.launcher import Launcher
from gossamer.node.trainer.program import Programs
from gossamer.p2p.transport import PeerId
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.formats.base_weights import base_from_bytes
from gossamer.training.one_byte.learner import OneByteLearner, ProbeLearner
from gossamer.training.spec.sections import OneByteSpec

ONE_BYTE_PACE = 5.0
"""Slowdown factor for heartbeats and anti-entropy. In this mode, no member waits for a heartbeat."""
WAIT_WARNING_S = 30.0
"""Warn after the log has had no capacity for this long. Short waits are normal if shares are limited."""
POLL_S = 1.0
"""Polling interval, because a state hash can become due without a new batch."""
JOIN_S = 600.0
"""Limit on how long a newcomer tries to catch up before it starts training."""
RETURN_S = 30.0
"""How long a restarted node waits for members' copies of its log. Continuing from a restored backup would fork it."""
JOIN_POLL_S = 0.5
JOIN_POLLS = 6
"""Polls without an advertised snapshot after which a newcomer assumes that there is none."""
RETRY_S = 5.0
"""Delay before retrying a batch that could not be written."""
FINISH_S = 120.0
"""After this long without a change, stop waiting for members that are unfinished or report another vector."""
log = structlog.get_logger()


class OneByteMode:
    """Implements ``node.mode.Mode``."""

    def __init__(self, node: Node[Mode], *, learner: ProbeLearner) -> None:
        self._node = node
        self._contact = node.contact
        self._problem = ""
        runtime, spec = node.runtime, node.spec
        assert isinstance(spec.one_byte, OneByteSpec)
        self.learner = learner
        self._one_byte: OneByteSpec = spec.one_byte
        self._rules = rules_of(spec.one_byte)
        self.keeper = ProbeKeeper(
            runtime,
            run=self._contact.run_id,
            rules=self._rules,
            learner=learner,
            checkpoints=self._node.checkpoints,
            checkpoint_interval_s=self._checkpoint_interval_s,
            changed=self._state_known,
        )
        self.logs = self.keeper.logs
        self.applied = self.keeper.applied
        self.broadcast = LogBroadcast(
            self._contact.swarm, self.logs, changed=self._on_new_batches, is_slow=spec.lora is not None
        )
        self.snapshots = ProbeSnapshots(
            self._contact.swarm,
            self._contact.registers,
            store=self._node.store,
            fetcher=self._node.fetcher,
            keeper=self.keeper,
            probe_holders=self._probe_holders,
            spec=spec.one_byte,
        )
        self.is_loaded = False
        """True once the archive is loaded. Until then, nothing can be reported about probes."""
        self.author: ProbeAuthor
        """The writer of this node's log. Set once the archive is loaded."""
        self._began_batch_s = 0.0
        self._idle = trio.Event()
        """Set while no step is running and all probes are sealed."""
        self._idle.set()
        self._last_change_s = trio.current_time()
        """When a new batch last arrived or the set of live members last changed."""
        self._last_alive: list[PeerId] = []
        self._contradicted: dict[PeerId, Heartbeat] = {}
        """The last heartbeat of each member that reported a different state for one of this node's vectors."""

    async def supervise(self, launcher: Launcher) -> None:
        pass

    def plans(self) -> None:
        return None

    def programs(self) -> Programs | None:
        return None

    def layout(self) -> ParameterLayout | None:
        return None

    def subspace_bytes(self) -> int:
        return 0

    def merge_bytes(self, members: int) -> float | None:
        return None

    def unshared_work(self) -> str:
        return ""

    def save_failure(self) -> GossamerError | None:
        """A step counts only once its probes are on disk."""
        return None

    def train_alone(self) -> bool:
        return False

    async def measure_result(self) -> bool:
        return False

    async def merge_now(self, timeout_s: float) -> MergeReport:
        raise _nothing_to_merge()

    async def vote_rollback(self, height: int | None) -> None:
        raise _nothing_to_merge()

    def request_finish(self, *, cancel: bool, in_s: float | None = 0.0) -> FinishVotes:
        raise GossamerError(
            "this run cannot be ended for all members",
            why="in one-byte mode, that needs adapters",
            fix="stop each node, which loses nothing: gossamer stop",
        )

    async def preview_merge(self, bytes_max: int) -> MergePreview:
        raise _nothing_to_merge()

    def describe_logs(self) -> list[LogStatus]:
        self._check_loaded()
        statuses = []
        for head in self.logs.heads():
            author, incarnation, probes, waiting = self.logs.describe(head.log)
            last = self.logs.last(head.log)
            statuses.append(
                LogStatus(
                    log=head.log.hex(),
                    author=author,
                    incarnation=incarnation,
                    batches=head.number,
                    records=probes,
                    waiting=waiting,
                    clock=0 if last is None else last.clock,
                    last=head.name.hex(),
                    forked=head.forked,
                )
            )
        return sorted(statuses, key=lambda status: -status.records)

    async def verify_logs(self) -> LogVerification:
        self._check_loaded()
        return await self.keeper.verify()

    def _check_loaded(self) -> None:
        if not self.is_loaded:
            raise GossamerError(
                "the node is still loading its probe logs",
                why="a long run has many probes, and each is verified at startup",
                fix="try again in a minute",
            )

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        # This learner trains without gradients, so requires_grad is not set.
        if isinstance(self.learner, OneByteLearner):
            trained = sum(span.stop - span.start for span in self.learner.state.grid.spans)
            common = replace(common, parameters_trained=trained if trained < common.parameters else None)
        vector = self.logs.digest()
        return replace(
            common,
            remaining_s=self._remaining_s(),
            records=self._probe_status(vector) if self.is_loaded else None,
            peers=list(map(partial(self._peer_status, vector), members, common.peers, strict=False)),
        )

    def _remaining_s(self) -> float | None:
        """Return the estimated seconds until every live member has taken its steps."""
        if self._finished():
            return 0.0
        members = self._node.forecasts()
        if not members or self._capacity_problem():
            return None
        return until_all_reach(members, self._node.spec.train.steps) or None

    def _probe_status(self, vector: bytes) -> ProbeStatus:
        heads, state = self.logs.heads(), self.keeper.state_hash
        beats = [beat for _, beat, _ in self._contact.members.latest_heartbeats(trio.current_time())]
        return ProbeStatus(
            applied=self.applied.probes,
            waiting=self.logs.waiting,
            unsent=self.author.unsealed,
            duplicates=self.broadcast.duplicates,
            logs=len(heads),
            forked=sum(head.forked for head in heads),
            log=self.author.log.hex(),
            vector=vector.hex(),
            state=None if state is None else state.hex(),
            agree=sum(beat.vector == vector and beat.state == state for beat in beats),
            ceiling=self.keeper.ceiling,
        )

    def _peer_status(self, vector: bytes, member: Member, common: PeerStatus) -> PeerStatus:
        beat, state = member.heartbeat, self.keeper.state_hash
        is_comparable = beat.vector == vector and bool(_state_hash(beat)) and state is not None
        return replace(
            common,
            phase="finished" if member.state == "alive" and beat.step >= beat.steps_total else common.phase,
            records=self.applied.probes_of(member.peer),
            behind=self.logs.probes - Signals.read(self._node.spec, beat).probes,
            influence=self.applied.influence_of(member.peer),
            agrees=beat.state == state if is_comparable else None,
        )

    def merge_chain(self) -> MergeChain | None:
        return None

    def provenance(self, which: WeightsKind) -> Provenance:
        return Provenance(self.learner.tokens)

    async def initial_weights(self) -> dict[str, Tensor]:
        if (ref := weights_ref(self._node.spec)) is None:
            return {}
        assert isinstance(self.learner, OneByteLearner)
        return base_from_bytes(bytes(await read_initial(self._node.store, ref)), self.learner.shapes)

    async def record_loss(self, weights: Weights, loss: float, initial: float | None) -> None:
        pass

    async def kept_branch(self, number: int) -> tuple[Weights, Provenance]:
        raise GossamerError("a run in one-byte mode has no branches", fix="leave out --branch")

    async def weights(self, which: WeightsKind) -> Weights:
        """Return the weights with all counted probes applied, and their state hash. They are both live and anchor."""
        check_kind(which)
        while True:
            weights = await self.keeper.on_training_worker(self.keeper.weights)
            if weights is not None:
                return weights
            await self._node.changed.wait()

    async def wait_finished(self) -> None:
        """Wait until this node and all live members have taken their steps and report the same version vector."""
        while not self._finished():
            await self._node.changed.wait()

    def _finished(self) -> bool:
        if self._node.phase != Phase.FINISHED or self.keeper.state_hash is None:
            return False
        now_s = trio.current_time()
        if now_s - self._last_change_s > max(FINISH_S, 3 * self._one_byte.batch_s_max):
            return True
        beats = [beat for _, beat, _ in self._contact.members.latest_heartbeats(now_s)]
        return all(not has_steps_left(beat) and beat.vector == self.logs.digest() for beat in beats)

    @property
    def diverged(self) -> PeerId | None:
        """A member with the same probes but a different state. None if there is none, or any member confirms ours."""
        beats = self._contact.members.latest_heartbeats(trio.current_time())
        if any(beat.state and beat.state == self.keeper.state_at(beat.vector) for _, beat, _ in beats):
            return None
        return next((peer for peer, beat, _ in beats if self._contradicted.get(peer) is beat), None)

    def problems(self) -> list[str]:
        return [
            self._divergence_problem(),
            self._overflow_problem(),
            *self._contact.problems(needs_members=self._node.phase != Phase.FINISHED),
            self._node.losses.problem(finished=self._node.phase == Phase.FINISHED),
            self._node.stall_problem(),
            self._capacity_problem(),
            self.keeper.problem,
            self.snapshots.problem,
            self._problem,
        ]

    def _capacity_problem(self) -> str:
        if (
            self._node.is_held
            or self._node.phase != Phase.WAITING
            or trio.current_time() - self._node.stepped_s < WAIT_WARNING_S
        ):
            return ""
        return (
            f"this node is waiting for probes from other members: it has made as many as log_share_percent"
            f" ({self._one_byte.log_share_percent}) allows one member, and no other member is adding any. Invite"
            " more members: gossamer invite"
        )

    def _overflow_problem(self) -> str:
        if not self.keeper.is_near_overflow:
            return ""
        return (
            "a weight has grown to over 8 times the largest base weight of its tensor. At twice that size it overflows,"
            f" which ruins the model. {advice(self._node.spec, 'lower')}"
        )

    def _divergence_problem(self) -> str:
        if self.diverged is None:
            return ""
        return (
            f"{self.diverged} has the same probes but different weights, so one of the two machines is faulty. "
            "Run on both: gossamer log verify"
        )

    def heartbeat(self, common: Heartbeat) -> Heartbeat:
        state = self.keeper.state_hash or b""
        return replace(Signals(probes=self.logs.probes).write(common), vector=self.logs.digest(), state=state)

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        if beat.vector:
            self.broadcast.heard_digest(author, beat.vector)
        ours = self.keeper.state_at(beat.vector)
        if _state_hash(beat) and ours is not None and beat.state != ours:
            members = self._contact.members.peers()
            self._contradicted = {peer: last for peer, last in self._contradicted.items() if peer in members}
            self._contradicted[author] = beat
            self._contact.reputation.penalize(author, "other-state", "a different state for the same probes")
            if self.diverged is not None:
                log.error("weights differ for the same probes", peer=author, vector=beat.vector.hex())
        else:
            self._contradicted.pop(author, None)
        if (alive := self._contact.swarm.alive()) != self._last_alive:
            self._last_alive, self._last_change_s = alive, trio.current_time()
        self._node.changed.notify()

    def _probe_holders(self) -> list[PeerId]:
        heartbeats = self._contact.members.latest_heartbeats(trio.current_time())
        holding = [peer for peer, beat, _ in heartbeats if Signals.read(self._node.spec, beat).probes]
        return [*holding, self._contact.local] if self.logs.probes else holding

    def _on_new_batches(self) -> None:
        self._last_change_s = trio.current_time()
        self._node.changed.notify()

    async def restore(self) -> None:
        for ref in (files_ref(self._node.spec), weights_ref(self._node.spec)):
            if ref is not None:
                self._node.store.pin(ref, "base")  # Newcomers fetch it.
        certified = await self.keeper.load(self._node.store)
        if certified is not None:
            await self.snapshots.resume(certified)
        self.author = ProbeAuthor(
            run=self._contact.run_id,
            signer=self._node.runtime.signer,
            logs=self.logs,
            archive=self.keeper.archive,
            rules=self._rules,
            rng=self._node.runtime.rng,
        )
        self.is_loaded = True

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._take_part, nursery)

    async def _take_part(self, nursery: trio.Nursery) -> None:
        """Catch up with the swarm, then start training. A newcomer waits longer than a returning node."""
        joining = not self.logs.probes
        until_s = trio.current_time() + (JOIN_S if joining else RETURN_S)
        if joining and len(self._contact.book):
            self._node.phase = Phase.JOINING
            with trio.move_on_at(until_s):
                await self._find_snapshot()
        nursery.start_soon(self.broadcast.run)
        nursery.start_soon(self._apply_loop)
        nursery.start_soon(self.snapshots.run)
        if len(self._contact.book):
            with trio.move_on_at(until_s):
                await self._catch_up(joining)
            if not joining:
                await self._await_snapshot_if_behind()
        nursery.start_soon(self._train)

    async def _find_snapshot(self) -> None:
        """Wait until a snapshot is adopted, which saves fetching its batches, or members turn out to have none."""
        polls = 0
        while self.snapshots.certified is None and polls < JOIN_POLLS:
            await trio.sleep(JOIN_POLL_S)
            await self.snapshots.poll()
            heard = self._is_first() or bool(self._contact.members.peers())
            polls += heard and not self.snapshots.offered

    async def _catch_up(self, joining: bool) -> None:
        """Wait until one sync is complete and applied, or a newcomer turns out to be the first member.

        A returning node gives members time to come back, because they may hold more of its log.
        """
        compared = self.broadcast.sync.synced
        while not compared.is_set() and not (joining and self._is_first()):
            with trio.move_on_after(JOIN_POLL_S):
                await compared.wait()
        await self.keeper.apply_changes()

    async def _await_snapshot_if_behind(self) -> None:
        """Wait for a snapshot if members have pruned batches missing here, to avoid training on old weights."""
        with trio.move_on_after(RETURN_S):
            while self._one_byte.snapshot_records and self.broadcast.sync.behind:
                self._node.phase = Phase.JOINING
                await trio.sleep(JOIN_POLL_S)
        await self.keeper.apply_changes()

    def _is_first(self) -> bool:
        """Return whether a neighbor has synced and no other member may be up, so that there are no probes to fetch."""
        return self._contact.anti_entropy.syncs > 0 and not self._contact.swarm.heads()

    async def wait_settled(self) -> None:
        """Return at once. The node can stop at any time, because it seals and stores its pending probes."""

    async def withdraw(self) -> None:
        """Return at once. No other member depends on work in progress here."""

    async def persist(self) -> None:
        self._node.changed.notify()  # Wake the training task if it is waiting for log capacity.
        with trio.move_on_after(self._stop_timeout_s()):
            await self._idle.wait()
            await self.keeper.apply_changes()
            await self.keeper.save()

    def _stop_timeout_s(self) -> float:
        return STOP_TIMEOUT_S

    async def _has_work(self) -> bool:
        return self.learner.step < self._node.spec.train.steps and not self._node.is_stopping

    async def _train(self) -> None:
        self._idle = trio.Event()
        await self._node.wait_for_release()
        while True:
            await self._work()
            self._idle.set()
            await self._rest()
            self._idle = trio.Event()

    async def _rest(self) -> None:
        """Return when there is work again."""
        if not self._node.is_stopping:
            self._node.phase = Phase.FINISHED
        self._node.changed.notify()
        await self._node.changed.wait()
        while not await self._has_work():
            await self._node.changed.wait()

    async def _work(self) -> None:
        """Probe until there is nothing to do, pausing whenever this node's share of the probes is used up."""
        author, probes = self.author, self._one_byte.probes
        while await self._has_work():
            if author.has_conflict:
                await self._start_new_log("it was continued elsewhere")
            elif author.stranded:
                await self._start_new_log("it waits for probes that a fork removed")
            if author.capacity < probes and author.unsealed:
                await self._seal()
            if author.capacity < probes:
                if self._node.is_stopping:
                    break
                self._node.phase = Phase.WAITING
                await self._node.changed.wait()
                continue
            if not self._node.is_stopping:
                self._node.phase = Phase.TRAINING
            if not author.unsealed:
                self._began_batch_s = trio.current_time()
            await self._take_step()
            is_old = trio.current_time() - self._began_batch_s >= self._one_byte.batch_s_max
            if author.unsealed and (author.capacity < probes or is_old):
                await self._seal()
        if author.unsealed:
            await self._seal()

    async def _start_new_log(self, why: str) -> None:
        log.warning("starting another log", why=why, log=self.author.log.hex())
        await self.keeper.undo_uncounted()
        self.author.start_new_log()

    async def _take_step(self) -> None:
        await self._train_step(cost_s=self._one_byte.probes * self._node.runtime.costs.step_s)

    async def _train_step(self, *, cost_s: float) -> None:
        began_s, tokens = trio.current_time(), self.learner.tokens
        loss = await self._probe(cost_s=cost_s)
        self._node.record_steps(
            1, self.learner.tokens - tokens, loss, max(trio.current_time() - began_s, 1e-6)
        )

    async def _probe(self, *, cost_s: float) -> float:
        author, clock = self.author, self.author.clock
        probed = await self.keeper.take_step(author.log, author.next, clock, cost_s=cost_s)
        author.add(probed.probes, clock)
        return probed.loss

    async def _seal(self) -> None:
        """Sign, store and push the pending probes. Afterwards the weights include only probes that count."""
        while True:
            if self.author.has_conflict:
                await self._start_new_log("it was continued elsewhere")
                return
            try:
                packed = await self.author.seal()
                break
            except OSError as error:
                self._problem = f"probes cannot be saved: {error.strerror}; {runtime_fix_for(error)}"
                log.warning("problem", text=self._problem)
                await trio.sleep(RETRY_S)
        self._problem = ""
        self.broadcast.publish(packed)
        await self.keeper.apply_changes()
        await self.keeper.hash_and_save()

    async def _apply_loop(self) -> None:
        while True:
            await self.keeper.apply_changes()
            await self.keeper.hash_and_save()
            with trio.move_on_after(POLL_S):
                await self._node.changed.wait()

    def _checkpoint_interval_s(self) -> float:
        node = self._node
        node.write_budget.note_speed(node.steps_per_s, step=node.step, steps=node.spec.train.steps)
        return node.write_budget.checkpoint_interval_s(node.checkpoints.size)

    def _state_known(self) -> None:
        if self._node.phase == Phase.FINISHED:
            self._node.publish_heartbeat()
        self._node.changed.notify()


def has_steps_left(beat: Heartbeat) -> bool:
    """Return whether a member is about to train further. Nobody waits for one that is paused."""
    return beat.step < beat.steps_total and not is_paused(beat)


def _state_hash(beat: Heartbeat) -> bytes:
    return b"" if is_paused(beat) else beat.state


def _nothing_to_merge() -> GossamerError:
    return GossamerError(
        "there is nothing to merge in one-byte mode",
        why="nodes that have the same probes always have the same weights",
        fix="see which members are in sync: gossamer status",
    )


def rules_of(spec: OneByteSpec) -> LogRules:
    return LogRules(
        probes_max=spec.batch_records,
        allowance=spec.log_allowance,
        share_percent=spec.log_share_percent,
        reach=spec.log_reach,
        opening_cost=spec.log_opening_cost,
    )
