"""What a node does when a user's program attaches, asks for a merge, leaves or dies. One program at a time is attached.

The program waits, and serves commands, until the node sends ``Resume``: at its start until it has the swarm's weights,
and at its end until its last steps are merged and the other members have finished.
"""

import contextlib
import math
from collections.abc import Callable

import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration, pluralize
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.node.peers.heartbeat_fields import Signals
from gossamer.node.status import Phase
from gossamer.node.trainer.link import ANSWER_S
from gossamer.node.trainer.program import Program
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.node.trainer.protocol import (
    DataHolder,
    Failure,
    Goodbye,
    Leave,
    MemberPosition,
    MemberStep,
    OthersContinue,
    Resume,
    WantMerge,
)
from gossamer.node.weights.mode import WeightsMode
from gossamer.node.weights.pacing.open_ended import OpenEndedPace
from gossamer.node.weights.programs.others import (
    Overruns,
    data_holders,
    entry_step,
    member_positions,
    member_steps,
    twins,
)
from gossamer.node.weights.programs.state_exchange import StateExchange
from gossamer.p2p.transport import PeerId

POLL_S = 0.05
MEMBERS_S = 5.0
"""How long a restarted node looks for the members that it knows, before its program starts without them."""
WEIGHTS_S = 300.0
"""How long a program waits for the swarm's weights without any of them arriving."""
MERGE_S, MERGE_DURATIONS = 120.0, 4
"""A program waits this long for a merge, which outlasts a crashed member's place in the quorum, plus several merges."""
LINGER_S = 30.0
"""How long a node that a program started waits for the next one, if its program did not end normally."""

log = structlog.get_logger()


class ProgramSessions:
    """Implements ``Programs``."""

    def __init__(self, mode: WeightsMode, trainer: ProgramHandle) -> None:
        assert isinstance(mode.pace, OpenEndedPace)
        self._node = mode.node
        self._trainer = trainer
        self._merger = mode.merger
        self._merges = mode.merges
        self._host = mode.merge_host
        self._pace = mode.pace
        self._closing = mode.closing
        self._states = StateExchange(mode.node)
        self.arrivals, self._arrivals = trio.open_memory_channel[Program](1)
        self.current: Program | None = None
        self.is_training = False
        self.stops_node = False

    @property
    def based_on(self) -> bytes | None:
        """The merge that the program's weights are based on, if it has applied every change."""
        return self._host.progress.based_on if self.is_training and self._trainer.is_up_to_date else None

    @property
    def has_steps_to_merge(self) -> bool:
        """True if a program is taking steps, so that its weights can be read at once."""
        return self.is_training and self._node.steps_per_s > 0

    @property
    def lacks_seat(self) -> bool:
        return self._node.lacks_seat

    def training_members(self) -> list[str]:
        beats = self._heartbeats().items()
        others = [peer for peer, beat in beats if not Signals.read(self._node.spec, beat).idle]
        return sorted([self._node.contact.local, *others])

    def stepping_members(self) -> list[MemberStep]:
        beats = self._node.contact.members.latest_heartbeats(trio.current_time())
        return member_steps(beats, self._trainer.length)

    def positions(self) -> list[MemberPosition]:
        beats = self._node.contact.members.latest_heartbeats(trio.current_time())
        return member_positions(self._node.spec, beats, self._trainer.length)

    def holders(self) -> dict[str, DataHolder]:
        trainer, contact = self._trainer, self._node.contact
        beats = contact.members.latest_heartbeats(trio.current_time())
        own = DataHolder(trainer.step, trainer.stated_steps_per_s, is_own=True)
        return dict(
            sorted({**data_holders(self._node.spec, beats, trainer.data), contact.local: own}.items())
        )

    def note_logged(self, values: dict[str, float]) -> None:
        self._trainer.logged |= values

    def twin_members(self) -> list[PeerId]:
        beats = self._node.contact.members.latest_heartbeats(trio.current_time())
        return twins(beats, self._trainer.fingerprints)

    def _heartbeats(self) -> dict[PeerId, Heartbeat]:
        beats = self._node.contact.members.latest_heartbeats(trio.current_time())
        if beats and self.current is not None:
            self.current.has_company = True
        return {peer: beat for peer, beat, _ in beats}

    async def restore(self) -> None:
        """Attach a program that is already waiting. Merges that this node has missed then keep its progress."""
        with contextlib.suppress(trio.WouldBlock):
            self.current = program = self._arrivals.receive_nowait()
            with contextlib.suppress(GossamerError):  # The session repeats it and reports the error.
                await self._attach(program, self._merger.head)

    def say_goodbye(self) -> None:
        if self.current is not None:
            self.current.link.notify(Goodbye())

    async def notice_end(self) -> None:
        """Wait until ``is_training`` reflects that the connection has ended, if it has."""
        while self.is_training and self.current is not None and self.current.link.is_closed:
            await self._node.changed.wait()

    async def run(self) -> None:
        self._states.serve()
        while True:
            if self.current is None:
                self._set_phase(Phase.IDLE)
                with trio.move_on_after(LINGER_S if self.stops_node else math.inf):
                    self.current = await self._arrivals.receive()
            if (program := self.current) is None:
                log.info("stopping, because no program is attached")
                self._node.stop()
                return
            with program.until_gone:
                with program.until_interrupted:
                    await self._serve(program)
                if program.interruption is not None:
                    await self._end(program, program.interruption)
            program.link.close()
            self.current = None
            await self._clean_up()

    async def _serve(self, program: Program) -> None:
        try:
            await self._begin(program)
        except GossamerError as error:
            await self._resume(program, error)
            return
        async for request in program.requests:
            if isinstance(request, Leave):
                await self._end(program, request)
                return
            self._count_steps(request)
            await self._resume(program, await self._flush(program))

    def _count_steps(self, request: WantMerge | Leave) -> None:
        trainer = self._trainer
        trainer.step, trainer.tokens = max(trainer.step, request.step), max(trainer.tokens, request.tokens)

    # --- beginning ----------------------------------------------------------------------------------------------------

    async def _attach(self, program: Program, based_on: bytes) -> None:
        trainer, continues = self._trainer, self._is_continued_by(program.based_on, based_on)
        await trio.to_thread.run_sync(trainer.attach, program.link, continues)
        if continues:
            trainer.step = program.step
            self._host.live.continue_from(based_on)
        trainer.program_device, program.continues, self._pace.is_idle = program.device, continues, False
        trainer.length, trainer.fingerprints = program.length, []
        # Members that train would leave a share of the steps to this one, which is yet to fetch their weights.
        trainer.data, trainer.stated_steps_per_s = program.data if self._node.is_held else b"", 0.0

    def _is_continued_by(self, older: bytes, head: bytes) -> bool:
        """Return whether weights that are based on ``older`` are based on ``head``: a merge alone changes nothing."""
        while head != older and older and (committed := self._merger.chain.get(head)) is not None:
            if [each.peer for each in committed.record.contributors] != [self._host.local]:
                break
            head = committed.record.parent
        return head == older

    async def _begin(self, program: Program) -> None:
        node, trainer = self._node, self._trainer
        if program.continues is None:
            await self._attach(program, self._host.progress.based_on)
        log.info("a program has attached", device=program.device)
        self._set_phase(Phase.STARTING)
        if self._merger.head_record is None and (program.may_found or trainer.step):
            await self._found_run(program)
        await self._catch_up(program)
        # Members that wait for each other start at the same step, whichever is released first.
        step = program.step or (trainer.step if program.continues else self._entry_step(program))
        if not program.step:
            beats = self._heartbeats()
            await self._states.update(step, sorted(beats, key=lambda peer: -beats[peer].step))
        if node.is_held:
            program.waiting = ""
            await node.wait_for_release()
            await self._catch_up(program)
        if not trainer.has_weights:
            await self._host.live.discard_progress()
        trainer.step, trainer.data = step, program.data
        node.stepped_s = trio.current_time()
        self._set_phase(Phase.TRAINING)
        await self._resume(program)

    def _entry_step(self, program: Program) -> int:
        head = self._merger.head_record
        recorded = 0 if head is None else head.record.point * self._node.spec.exchange.every_steps
        beats = list(self._heartbeats().values())
        return entry_step(self._node.spec, self._trainer.step, recorded, beats, program.length)

    async def _found_run(self, program: Program) -> None:
        """Make the program's weights the first merge, unless this member has brought its own from a closed run."""
        if not self._trainer.step:
            await trio.to_thread.run_sync(self._trainer.keep_trainers_weights)
        if failure := await self._flush(program):
            raise failure

    async def _catch_up(self, program: Program) -> None:
        """Wait until this node has adopted the newest merge that any member had when it found them."""
        program.waiting = "looking for the other members"
        if len(self._node.contact.book) and not self._merger.others_have_left:
            await self._wait_until(lambda: bool(self._heartbeats()), MEMBERS_S)
        program.waiting = "fetching the swarm's weights"
        height = max([1, *(beat.head_height for beat in self._heartbeats().values())])

        def has_caught_up() -> bool:
            last = self._merges.last
            claimed = max([1, *(beat.head_height for beat in self._heartbeats().values())])
            return last is not None and last.height >= min(height, claimed)

        arrival = None
        while not await self._wait_until(has_caught_up, WEIGHTS_S):
            if arrival == (arrival := self._merges.arrival):
                raise GossamerError(
                    f"the swarm's weights have not arrived for {duration(WEIGHTS_S)}",
                    why=self._node.current_problem() or "no member that has them is reachable",
                    fix=["check that a member is running: gossamer peers", "then start the program again"],
                )

    # --- merging on request -------------------------------------------------------------------------------------------

    def _merge_timeout_s(self) -> float:
        last = self._merges.last
        return MERGE_S + MERGE_DURATIONS * (last.duration_s if last else 0.0)

    async def _flush(self, program: Program | None = None) -> GossamerError | None:
        """Wait until all steps so far are in an adopted merge, or return why they are not."""
        deadline_s = trio.current_time() + self._merge_timeout_s()
        if program is not None:
            program.waiting = "merging"
        self._pace.is_flushing = True
        try:
            if self._host.progress.pending:  # This contribution lacks the latest steps.
                await self._merges.merge_now(deadline_s - trio.current_time())
            while True:
                self._node.publish_heartbeat()
                self._pace.advance_point(self._merger)
                report = await self._merges.merge_now(deadline_s - trio.current_time())
                if report.contributed and self._host.progress.settled >= self._trainer.tokens:
                    return None
        except GossamerError as error:
            return _not_merged(self._merger.member.problem or error.why)
        finally:
            self._pace.is_flushing = False

    # --- ending -------------------------------------------------------------------------------------------------------

    async def _end(self, program: Program, leave: Leave) -> None:
        self._count_steps(leave)
        self.is_training, failure = False, None
        if not leave.interrupted:
            self._set_phase(Phase.MERGING)
            failure = await self._merge_rest(program)
            self._set_phase(Phase.IDLE)
            if failure is None and program.has_company:
                failure = await self._end_together(program, leave)
        await self._detach()
        is_stopping = self.stops_node and not leave.interrupted
        try:
            await self._resume(program, failure, is_node_stopping=is_stopping)
        finally:
            if is_stopping:
                self._node.stop()

    async def _detach(self) -> None:
        with contextlib.suppress(GossamerError):
            await trio.to_thread.run_sync(self._trainer.detach)

    async def _end_together(self, program: Program, leave: Leave) -> GossamerError | None:
        """Give the program the others' last merge, unless they train for so long that it may forget its data."""
        await self._host.live.discard_progress()
        closing = self._host.progress.based_on
        await self._detach()
        failure = await self._wait_for_others(program, leave)
        if self._host.progress.based_on != closing and not isinstance(failure, OthersContinue):
            await self._host.live.discard_progress()
            try:
                await trio.to_thread.run_sync(self._trainer.attach, program.link)
            except GossamerError as error:
                return error
        return failure

    async def _merge_rest(self, program: Program | None = None) -> GossamerError | None:
        """Like ``_flush``, but with a closing merge if the run has them."""
        if not self._host.shape.closing:
            return await self._flush(program)
        if program is not None:
            program.waiting = "merging"
        self._node.publish_heartbeat()
        with trio.move_on_after(self._merge_timeout_s() + self._closing.timeout_s()):
            await self._closing.merge_rest(self._merger, before_request=self._pace.advance_point)
            await self._merges.wait_reported(self._merger.head_height)
            return None
        return _not_merged(self._merger.waiting or self._merger.problem or "too few members answered")

    async def _wait_for_others(self, program: Program, leave: Leave) -> GossamerError | None:
        """Wait until every member is idle and has this node's last merge, so that all end with the same weights.

        A member that is too far behind to finish in time is not waited for, because its steps alone would make the
        model forget the other members' data.
        """
        timeout_s, overruns = leave.wait_s, Overruns(self._trainer.step)
        late = {
            each.peer
            for each in self.stepping_members()
            if self._trainer.step - each.step > timeout_s * each.steps_per_s
        }

        def are_done() -> bool:
            if leave.has_own_data:
                holders = self.holders()
                overruns.update(
                    [e for e in self.positions() if e.peer not in holders], self.stepping_members()
                )
            if overruns.members:
                return True
            beats = [beat for peer, beat in self._heartbeats().items() if peer not in late]
            others = len(set(self.training_members()) - late) - 1
            training = pluralize(others, "member")
            program.waiting = (
                f"waiting up to {duration(timeout_s)} for {training} to finish; Ctrl-C ends the wait"
            )
            has_same_head = all(beat.head == self._merger.head for beat in beats)
            return not others and has_same_head and self._merges.is_settled()

        is_done = await self._wait_until(are_done, timeout_s)
        if overruns.members:
            return _others_continue(min(overruns.members))
        if (is_done and not late) or not timeout_s:
            return None
        return GossamerError(
            f"other members need more than {duration(timeout_s)} to finish",
            why="the model has the weights of the latest merge, and theirs will move on",
            fix="to wait longer, set swarm.exit_wait_s",
        )

    async def _clean_up(self) -> None:
        """Replace the weights of a program that died, or merge the last steps of one that was interrupted."""
        self.is_training = False
        self._set_phase(Phase.IDLE)
        if not self._trainer.has_weights:
            log.warning("the program has ended without leaving: continuing from the last merge")
            await self._host.live.discard_progress()
        elif self._host.has_unmerged_progress and not self._node.is_stopping:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cancel_on_arrival, nursery.cancel_scope)
                await self._merge_rest()
                nursery.cancel_scope.cancel()

    async def _cancel_on_arrival(self, scope: trio.CancelScope) -> None:
        self.current = await self._arrivals.receive()
        scope.cancel()

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _set_phase(self, phase: Phase) -> None:
        node, self.is_training = self._node, phase == "training"
        self._pace.is_idle = phase == Phase.IDLE
        if not self.is_training:
            node.steps_per_s = 0.0
        if not node.is_stopping:
            node.phase = phase
            node.publish_heartbeat()
        node.changed.notify()

    async def _resume(
        self, program: Program, failure: GossamerError | None = None, *, is_node_stopping: bool = False
    ) -> None:
        trainer, program.waiting = self._trainer, ""
        sent = None if failure is None else Failure.of(failure)
        program.link.notify(program.news())
        call = program.link.send(Resume(trainer.step, trainer.tokens, sent, is_node_stopping))
        with contextlib.suppress(GossamerError, TimeoutError):
            await in_thread(call.wait, ANSWER_S)

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        with trio.move_on_after(timeout_s):
            while not condition():
                with trio.move_on_after(POLL_S):
                    await self._node.changed.wait()
        return condition()


def _others_continue(peer: str) -> OthersContinue:
    return OthersContinue(
        f"{peer} goes on training, so the model keeps the weights of this member's last merge",
        why="later merges lack this member's data, and may forget it",
        fix=[
            "to end together, let all members pass steps= and count with range(swarm.step, steps)",
            "or, if all have the same data, pass slowdown_max=1",
        ],
    )


def _not_merged(why: str) -> GossamerError:
    return GossamerError("the latest steps could not be merged", why=why, fix="see: gossamer status")
