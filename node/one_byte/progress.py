"""Decides how far a one-byte run with adapters is, and when it ends.

A member with its own data takes all steps of the schedule. Members that share the data follow one schedule: each skips
to the furthest member, or to the share of the epochs that they have read together. A request to finish skips the rest.
A heartbeat's ``steps_total`` leaves out the skipped steps.
"""

import math

import structlog
import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.node.curve.early_end import stop_reason
from gossamer.node.duties.finish_requests import FinishRequests
from gossamer.node.estimates.time_remaining import SpeedMeter
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.one_byte.mode import has_steps_left
from gossamer.node.peers.heartbeat_fields import is_keeper
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.progress.data_sharing import DataSharing
from gossamer.node.progress.deadline import Deadline, short_decay_s
from gossamer.node.progress.readings import sequences_read
from gossamer.node.status import FinishVotes, NodeStatus
from gossamer.training.data.sharing import SharedReader
from gossamer.training.one_byte.adapter_learner import AdapterLearner

SPLIT_S_MAX = 1800.0
"""A member that has been silent for this long is no longer expected to return."""

log = structlog.get_logger()


class RunProgress:
    def __init__(self, node: Node[Mode], learner: AdapterLearner, recorder: CurveRecorder) -> None:
        self._node = node
        self._members = node.contact.members
        self._learner = learner
        self._recorder = recorder
        self._total = node.spec.train.steps
        self._requests = FinishRequests(node)
        self._deadline = Deadline(self._total)
        self._speed = SpeedMeter(self._total)
        self.sharing: DataSharing | None = None

    async def restore(self) -> None:
        await self._requests.restore()

    def share_data(self, reader: SharedReader | None) -> None:
        """Begin to divide the data with the others. After a pause, it may be new or have changed."""
        if reader is None or (self.sharing and self.sharing.digest == reader.digest):
            return
        if self._learner.reading:
            reader.restore(self._learner.reading)
        # Every probe counts, so no member's reading is ever dropped or left out.
        self.sharing = DataSharing(self._node.contact, reader, self._node.spec, math.inf, lambda head: True)
        for member in self._members.members(trio.current_time()):
            self.sharing.on_heartbeat(member.peer, member.heartbeat)

    @property
    def is_done(self) -> bool:
        """True if this member has no steps left."""
        return self._learner.position >= self._total

    async def update(self) -> None:
        """Skip ahead if the run has. Call this between steps."""
        now_s = trio.current_time()
        if not self.is_done:
            await self._follow_requests(now_s)
        if self._recorder.curve.stopped_on_request:
            self._learner.skip_to(self._total)
        if self._node.spec.shared_data or not self._node.options.trains:
            positions = [self._position_of(member.heartbeat) for member in self._members.members(now_s)]
            self._learner.skip_to(max([self._position_by_epochs(), *positions]))
        self._speed.record(self._learner.position, now_s)

    def _position_of(self, beat: Heartbeat) -> int:
        skipped = max(0, self._total - beat.steps_total)
        return beat.step + skipped

    def _position_by_epochs(self) -> int:
        if self.sharing is None:
            return 0
        claims = self.sharing.claims()[self.sharing.digest]
        read = sequences_read(claims)
        machines = max(1.0, read / max(1, *(claim.read for claim in claims)))
        return int(self._total * read / claims[0].sequences / self._node.spec.epochs_for(machines))

    # --- finishing on request -----------------------------------------------------------------------------------------

    def request_finish(self, in_s: float | None) -> FinishVotes:
        """Infinity withdraws the request, and None asks for a short decay."""
        self._requests.ask(self._short_decay_s() if in_s is None else in_s)
        return self._votes()

    def _short_decay_s(self) -> float:
        beats = [beat for _, beat, _ in self._members.latest_heartbeats(trio.current_time())]
        speed = max([self._node.steps_per_s, *(beat.steps_per_s for beat in beats)])
        agreed_s = self._votes().ends_in_s
        if (
            speed and agreed_s is None
        ):  # The run's own speed includes skipped steps, but also those of a deadline.
            speed = self._speed.steps_per_s() or speed
        decay_s = short_decay_s(self._learner.position, speed, is_paused=self._node.pause.is_active)
        return decay_s if agreed_s is None else min(decay_s, agreed_s)

    def _votes(self) -> FinishVotes:
        members = self._members.members(trio.current_time())
        expected = [
            each.peer for each in members if not each.heartbeat.leaving and each.unheard_s < SPLIT_S_MAX
        ]
        return self._requests.count(expected)

    def _has_ended_on_request(self, beat: Heartbeat) -> bool:
        """A member that asks skips its remaining steps only once enough others agree. A keeper skips them anyway."""
        return beat.finish is True and beat.steps_total <= beat.step < self._total and not is_keeper(beat)

    async def _follow_requests(self, now_s: float) -> None:
        left_s = self._votes().ends_in_s
        if left_s == 0 or any(
            self._has_ended_on_request(each.heartbeat) for each in self._members.members(now_s)
        ):
            log.info("stopping early", reason=stop_reason(self._node.spec, on_request=True), brief=True)
            await self._recorder.record_early_stop(on_request=True)
        elif left_s is not None:
            self._requests.follow(left_s)
            self._deadline.at_s = now_s + left_s
            self._deadline.update(self._learner.position, now_s)
            self._learner.skip_to(int(self._deadline.step))
        await self._requests.save()

    # --- reporting ----------------------------------------------------------------------------------------------------

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        if self._recorder.curve.stopped_on_request:  # Members that were away learn of the end from this.
            beat = replace(beat, finish=True)
        elif not (self.is_done and self._node.spec.shared_data):  # Otherwise the run has ended by itself.
            beat = self._requests.heartbeat(beat)
        steps_total = self._total - self._learner.skipped
        return replace(beat, steps_total=steps_total, data=self.sharing.claim() if self.sharing else UNSET)

    def annotate(self, status: NodeStatus) -> NodeStatus:
        step = self._run_step()
        return replace(
            status,
            run_step=step,
            remaining_s=self._remaining_s(step, status.remaining_s),
            reading=self.sharing.status() if self.sharing else None,
            stop_reason=stop_reason(self._node.spec, on_request=self._recorder.curve.stopped_on_request),
            finish=self._votes(),
        )

    def _run_step(self) -> int:
        """If members have their own data, the run is as far as the last of those that train."""
        own = self._learner.position
        if self._node.spec.shared_data:
            return own
        beats = [beat for _, beat, _ in self._members.latest_heartbeats(trio.current_time())]
        return min([own, *(self._position_of(beat) for beat in beats if has_steps_left(beat))])

    def _remaining_s(self, step: int, unskipped_s: float | None) -> float | None:
        """``unskipped_s`` is the estimate for members that take all of their steps."""
        if not unskipped_s or not (self._node.spec.shared_data or self._learner.skipped):
            return unskipped_s
        speed = self._speed.steps_per_s()
        return (self._total - step) / speed if speed and step < self._total else None
