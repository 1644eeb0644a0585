"""One-byte mode with adapters: the built-in trainer measures the gradients, and the node turns them into probes.

Applying probes needs no model, so a paused node or a keeper stays up to date. This mode also adds a pace that suits the
links, and averaging after a separation.
"""

import math
from collections.abc import Sequence
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.members import Member, heartbeat_interval_s
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import KEEPING, PAUSED, is_paused
from gossamer.gossip.probes.batches import ProbeBatch
from gossamer.node.base.base import start_ref
from gossamer.node.curve.warning import rise_warning
from gossamer.node.duties.finish_requests import already_finished
from gossamer.node.duties.supervision import Attach, keep_trainer_running
from gossamer.node.mode import Mode
from gossamer.node.model.one_byte_result import check_kind, provenance_of, subspace_ref
from gossamer.node.model.weights import Provenance, Weights, WeightsKind
from gossamer.node.node import Node
from gossamer.node.one_byte.gradients import TrainerGradients
from gossamer.node.one_byte.held_out import HeldOutLosses
from gossamer.node.one_byte.link_pace import LinkPace
from gossamer.node.one_byte.mode import ONE_BYTE_PACE, POLL_S, OneByteMode, has_steps_left
from gossamer.node.one_byte.probe_keeper import CHECKPOINT_S
from gossamer.node.one_byte.progress import SPLIT_S_MAX, RunProgress
from gossamer.node.peers.heartbeat_fields import is_keeper
from gossamer.node.progress.loss_monitor import merged_problem
from gossamer.node.status import FinishVotes, NodeStatus, PeerStatus, Phase
from gossamer.node.trainer.launcher import Launcher
from gossamer.node.trainer.link import Link
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.layout import ParameterLayout
from gossamer.training.one_byte.adapter_learner import AdapterLearner, StepLimits
from gossamer.training.one_byte.subspace_trainer import DataNotReady

APART_HEARTBEATS = 4.0
"""Two members are separated if one trains for this many heartbeat intervals without hearing from the other."""
EXPECTED_BATCHES = 2.5
"""The expected delay in batch intervals: one to send a probe, one for the batch that reports it, and half to queue."""
RETRY_STEP_S = 0.1
"""How long to wait for a trainer that is restarting or has no data yet."""

log = structlog.get_logger()


class AdapterMode(OneByteMode):
    learner: AdapterLearner

    def __init__(self, node: Node[Mode], *, learner: AdapterLearner) -> None:
        super().__init__(node, learner=learner)
        self.pace = LinkPace(trio.current_time())
        assert isinstance(learner.gradients, TrainerGradients)
        self.node = node
        self.trainer = learner.gradients.trainer
        self.trainer_problem = ""
        self._losses = HeldOutLosses(node, learner, self.trainer)
        self._progress = RunProgress(node, learner, self._losses.recorder)
        self._step_s = self._count_tokens_s = 0.0
        self._batches_seen: dict[bytes, int] = {}
        self._heard_s: dict[PeerId, float] = {}
        """When a batch of each author last arrived."""
        self._pending_heartbeats: dict[PeerId, int] = {}
        """The step in each member's latest heartbeat, until the learner has it."""

    async def restore(self) -> None:
        spec, subspace = self._node.spec, self.learner.subspace
        for ref in filter(None, (subspace_ref(spec, subspace.layers), start_ref(spec, subspace.size))):
            self._node.store.pin(ref, "base")  # Newcomers fetch it.
        await self._losses.restore()
        await super().restore()
        await self._progress.restore()
        self._progress.share_data(self.trainer.reader)
        self._node.pause.is_active = self._node.pause.has_freed_device = self.trainer.is_released
        self._node.changed.notify()

    def start(self, nursery: trio.Nursery) -> None:
        super().start(nursery)
        nursery.start_soon(self._follow_result)
        nursery.start_soon(self._follow_pauses)

    async def persist(self) -> None:
        await super().persist()
        await self._losses.record_tokens(self._all_tokens())

    def _stop_timeout_s(self) -> float:
        """Without a checkpoint, the steps since the last one would be repeated."""
        return super()._stop_timeout_s() + 2 * self._step_s

    # --- the trainer --------------------------------------------------------------------------------------------------

    def layout(self) -> ParameterLayout:
        return self.trainer.layout

    def subspace_bytes(self) -> int:
        return subspace_ref(self._node.spec, self.learner.subspace.layers).size

    async def supervise(self, launcher: Launcher) -> None:
        async def load() -> Attach:
            return partial(self._attach, await launcher.relaunch())

        await keep_trainer_running(self, launcher, load)

    async def _attach(self, link: Link) -> None:
        self._progress.share_data(self.trainer.reader)
        await self._losses.check_data()
        await self.trainer.between_steps(partial(self.trainer.attach, link, keeps_its_weights=True))

    async def _follow_pauses(self) -> None:
        """End the trainer once the residual is sent and saved. The supervisor starts the next one."""
        node = self._node
        while True:
            while self.trainer.is_released:
                await node.changed.wait()
            if node.pause.is_active:
                node.pause.is_active = False
                node.stepped_s = trio.current_time()
                node.publish_heartbeat()
                node.changed.notify()
            await node.pause.wait_wanted()
            await self.persist()
            if node.pause.is_wanted:
                node.pause.is_active = True
                await self.trainer.repeated(self.trainer.release)
                node.forget_speed()
                node.publish_heartbeat()

    # --- training -----------------------------------------------------------------------------------------------------

    def request_finish(self, *, cancel: bool, in_s: float | None = 0.0) -> FinishVotes:
        self._check_loaded()
        if self._finished():
            raise already_finished()
        return self._progress.request_finish(math.inf if cancel else in_s)

    def heartbeat(self, common: Heartbeat) -> Heartbeat:
        """Report the last step only once its probes are sent, because the others then consider the run complete."""
        beat = self._progress.heartbeat(super().heartbeat(common))
        if self.learner.pending_probes or self.author.unsealed:
            return replace(beat, step=max(0, min(beat.step, beat.steps_total - 1)))
        if self._node.pause.is_active:
            return replace(beat, state=PAUSED if self._node.options.trains else KEEPING)
        return beat

    async def _rest(self) -> None:
        node = self._node
        while not await self._has_work():
            phase = self._resting_phase()
            node.pause.follow_run(is_finished=phase == Phase.FINISHED)
            if phase != node.phase and not node.is_stopping:
                node.phase = phase
                node.publish_heartbeat()
                node.changed.notify()
                await self.keeper.save(
                    always=True
                )  # Skipped steps leave no probes that would cause a checkpoint.
            with trio.move_on_after(POLL_S):
                await node.changed.wait()

    def _resting_phase(self) -> Phase:
        if self._progress.is_done:
            return Phase.FINISHED
        return Phase.PAUSED if self._node.pause.status() else Phase.WAITING

    def _may_step(self) -> bool:
        node = self._node
        rests = node.pause.is_wanted or node.pause.is_active
        return not (self._progress.is_done or rests or node.is_held or node.is_stopping)

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        if self._progress.sharing:
            self._progress.sharing.on_heartbeat(author, beat)
        if author != self._contact.local and len(self._pending_heartbeats) < self._contact.limits.members_max:
            self._pending_heartbeats[author] = beat.step
        super().on_heartbeat(author, beat)

    async def _has_work(self) -> bool:
        while self._pending_heartbeats:
            peer, step = self._pending_heartbeats.popitem()
            if await self.keeper.on_training_worker(
                partial(self.learner.on_heartbeat, peer, step, self._apart_s())
            ):
                log.info("averaging the progress made while a member was out of reach", peer=peer)
        await self._progress.update()
        return self._may_step() or bool(self.learner.pending_probes)

    async def _take_step(self) -> None:
        if not self._may_step():
            # The rest of the residual is not paced. It is at most one sweep, and the others wait for it.
            self.learner.limits = StepLimits(self._one_byte.probes, trains=False)
            await self._probe(cost_s=0.0)
            return
        began_s = trio.current_time()
        for batch in self._newest_batches():
            self._heard_s[batch.author] = began_s
            self.pace.heard(batch.clock, began_s, self._expected_delay_s(batch.author))
            await self.keeper.on_training_worker(
                partial(self.learner.on_batch, batch.author, self._apart_s())
            )
        self.learner.limits = self._step_limits()
        if self._progress.sharing:
            self._progress.sharing.rebalance()
        try:
            await self._train_step(cost_s=self._node.runtime.costs.step_s)
        except WeightsUnavailable, DataNotReady:
            await trio.sleep(RETRY_STEP_S)
        else:
            await self._after_step(began_s)

    async def _after_step(self, began_s: float) -> None:
        self._step_s = trio.current_time() - began_s
        self.learner.trained(self._step_s)
        if self._may_step():
            await self._losses.after_step(self._step_s)
        if began_s >= self._count_tokens_s:
            self._count_tokens_s = began_s + CHECKPOINT_S
            await self._losses.record_tokens(self._all_tokens())

    def _step_limits(self) -> StepLimits:
        now_s, own, members, is_split = trio.current_time(), self._node.steps_per_s, 1.0, False
        self._heard_s = {
            peer: at_s for peer, at_s in self._heard_s.items() if now_s - at_s < self._apart_s() / 2
        }
        for member in self._contact.members.members(now_s):
            if (beat := member.heartbeat).leaving or not has_steps_left(beat):
                continue
            # On a busy link, batches arrive more reliably than heartbeats.
            if member.state == "alive" or member.peer in self._heard_s:
                members += min(1.0, beat.steps_per_s / own) if own and beat.steps_per_s else 1.0
            else:
                is_split |= member.unheard_s < SPLIT_S_MAX
        return StepLimits(self._probes_allowed(is_split=is_split), members)

    def _apart_s(self) -> float:
        """Heartbeats and batches are noticed only between steps, which may be longer than the heartbeat interval."""
        interval_s = heartbeat_interval_s(len(self._contact.swarm.alive()), ONE_BYTE_PACE)
        return APART_HEARTBEATS * max(interval_s, self._step_s)

    def _newest_batches(self) -> list[ProbeBatch]:
        """Return the last batch of each other log that has grown since the previous call."""
        seen, self._batches_seen = self._batches_seen, {head.log: head.number for head in self.logs.heads()}
        grown = (name for name, number in self._batches_seen.items() if number > seen.get(name, number))
        return [batch for name in grown if name != self.author.log and (batch := self.logs.last(name))]

    def _probes_allowed(self, *, is_split: bool) -> int:
        now_s, others = trio.current_time(), len(self._contact.swarm.alive()) - 1
        self.pace.counted(self.logs.probes, now_s)
        if not others and not self.applied.probes - self.applied.probes_of(self._contact.local):
            return self._one_byte.probes  # There is no link yet.
        upload = self._node.options.upload_bytes_per_s_max or math.inf
        return self.pace.grant(
            self._one_byte.probes, now_s, rate_max=upload / max(1, others), is_split=is_split
        )

    def _expected_delay_s(self, author: PeerId) -> float:
        """Allow for the steps on both sides, because batches are sent and read only between steps."""
        beat = self._node.heartbeat_of(author)
        steps_s = sum(1 / speed for speed in (self._node.steps_per_s, beat and beat.steps_per_s) if speed)
        return EXPECTED_BATCHES * self._one_byte.batch_s_max + 2 * steps_s

    async def wait_finished(self) -> None:
        await super().wait_finished()
        try:
            await self._losses.measure_start()
        except GossamerError as error:
            log.warning("cannot measure the initial held-out loss", reason=error.what)
        await self._losses.measure_end()

    async def _follow_result(self) -> None:
        while True:
            await self.wait_finished()
            await self._node.changed.wait()

    # --- results ------------------------------------------------------------------------------------------------------

    async def weights(self, which: WeightsKind) -> Weights:
        """Return the shared weights at once. During training, they include probes that are not sent yet."""
        check_kind(which)
        return await self.keeper.on_training_worker(
            lambda: Weights(self.learner.weights(), self.learner.digest())
        )

    def provenance(self, which: WeightsKind) -> Provenance:
        outcome = replace(self._losses.outcome, tokens=self._all_tokens())
        return provenance_of(outcome, self.learner.digest(), self._losses.recorder.curve)

    def _all_tokens(self) -> int:
        others = sum(member.heartbeat.tokens for member in self._contact.members.members(trio.current_time()))
        return max(self._losses.outcome.tokens, self.learner.tokens + others)

    async def initial_weights(self) -> dict[str, Tensor]:
        return await self.keeper.on_training_worker(
            partial(self.learner.subspace.adapters, self.learner.initial)
        )

    async def record_loss(self, weights: Weights, loss: float, initial: float | None) -> None:
        if math.isfinite(loss):
            outcome = self._losses.outcome
            before = outcome.loss_before if initial is None else initial
            measured = replace(outcome, loss_before=before, loss_after=loss, state=weights.hash.hex())
            await self._losses.record(replace(measured, tokens=self._all_tokens()))

    def status(self, common: NodeStatus, members: Sequence[Member]) -> NodeStatus:
        status = self._progress.annotate(super().status(common, members))
        subspace = self.learner.subspace
        probes = 1 if self.trainer.forward_only else self.learner.limits.probes
        return replace(
            status,
            parameters_trained=len(subspace.layers) * subspace.rank**2,
            curve=self._losses.recorder.curve.summary(),
            pause=self._node.pause.status(),
            hours=str(self._node.options.hours or ""),
            is_keeper=not self._node.options.trains,
            loss_at_start=self._losses.outcome.loss_before,
            records=status.records
            and replace(
                status.records, ceiling=None, per_step=probes, forward_only=self.trainer.forward_only
            ),
        )

    def _peer_status(self, vector: bytes, member: Member, common: PeerStatus) -> PeerStatus:
        if member.state == "alive" and is_paused(member.heartbeat):
            common = replace(common, phase="paused", is_keeper=is_keeper(member.heartbeat))
        return super()._peer_status(vector, member, common)

    def problems(self) -> list[str]:
        outcome = self._losses.outcome
        worse = merged_problem(self._node.spec, outcome.loss_after, outcome.loss_before)
        recorder = self._losses.recorder
        return [
            self.trainer_problem,
            self._node.pause.problem,
            *super().problems(),
            worse,
            rise_warning(recorder.curve, initial=outcome.loss_before, rate="step_size"),
            recorder.problem,
        ]
