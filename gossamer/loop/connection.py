"""A program's side of the trainer protocol. Only rank 0 has one, and only the training thread calls it."""

import contextlib
import os
import statistics
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from msgspec import UNSET
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.loop.callbacks.division import longest_stride
from gossamer.loop.errors import describe, log
from gossamer.loop.launcher import NodeLauncher
from gossamer.loop.logged import LoggedValues
from gossamer.loop.pacing import BURST_WAIT_S_MAX, LONG_REST_S, Pacing
from gossamer.loop.ranks import Order
from gossamer.loop.signals import uninterrupted
from gossamer.loop.step_times import StepTimes
from gossamer.node.daemon.control.socket import Attach
from gossamer.node.trainer import protocol
from gossamer.node.trainer.channel import Channel
from gossamer.node.trainer.endpoint import REPORT_S, Endpoint, Job
from gossamer.node.trainer.protocol import MemberPosition
from gossamer.training.spec.run_spec import OPEN_ENDED

RESTARTS_MAX, RESTARTS_S = 5, 600.0
"""The program goes on alone if its node dies this often within this time."""
HELD_S, HELD_STEPS = 10.0, 3
"""The longest that the node may hold a slow program between two steps, so that it can contribute to a merge."""
INTERRUPTED_S = 10.0
"""How long an interrupted program waits for the node to take its weights."""
SILENT_S = 120.0
"""A node sends news several times a second, so a wait ends if it has been silent for this long."""
QUIET_S = 60.0
"""After ``reopen``, the node's problems are not repeated for this long. They may only say that the program was gone."""
REPORT_AFTER_S, REPORT_EVERY_S = 2.0, 15.0
TIMED_STEPS = 5
POLL_S, SEAT_POLL_S = 0.02, 0.5
_ORDERS: dict[type, Order] = {protocol.Read: Order.READ, protocol.Write: Order.WRITE, protocol.Add: Order.ADD}

_channels: weakref.WeakSet[Channel] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: [channel.forget() for channel in _channels])  # type: ignore[func-returns-value]


class NodeGone(GossamerError):
    """The connection to the node has ended."""


class LiveWeights(Protocol):
    @property
    def device(self) -> str: ...
    @property
    def fingerprint(self) -> bytes: ...
    def execute(self, order: Order, flat: Tensor, span: slice) -> None: ...
    def check(self, *, thoroughly: bool = False) -> None:
        """Raise an error if the node must not read the weights."""


class NodeConnection:
    """The methods raise the errors of ``weights``, and other GossamerErrors where noted."""

    _endpoint: Endpoint

    def __init__(
        self, launcher: NodeLauncher, weights: LiveWeights, logged: LoggedValues, pacing: Pacing
    ) -> None:
        self._launcher = launcher
        self._weights = weights
        self._logged = logged
        self._pacing = pacing
        self.length = 0
        """The program's steps in all, to send to the other members, or 0."""
        self.data = b""
        """The digest by which it finds the members that divide its epochs, or nothing."""
        self.passed = 0
        """The steps that it has left to them since its last own step."""
        self.has_had_company = False
        self.peer = ""
        self.news = protocol.News()
        self.is_alone = False
        """True once the node is gone for good."""
        self._based_on = b""
        self._was_dismissed = False
        self._has_lonely_steps = False
        self._restarts_s: deque[float] = deque(maxlen=RESTARTS_MAX)
        self._times = StepTimes()
        self._is_urgent = self._is_leaving = False
        self._pauses_s: deque[float] = deque([0.0], maxlen=TIMED_STEPS)
        self._stepped_s = self._heard_s = self._quiet_until_s = 0.0
        self._unreported = self._unreported_own = 0
        self._problems: set[str] = set()

    # --- joining ------------------------------------------------------------------------------------------------------

    def open(self, step: int = 0, on_attached: Callable[[], None] = lambda: None) -> int:
        """Return the swarm's step, once the model has the swarm's weights. Raises GossamerError."""
        launcher = self._launcher
        request = Attach(
            version=protocol.VERSION,
            run_id=launcher.run.hex(),
            pid=os.getpid(),
            device=self._weights.device,
            may_found=launcher.is_named,
            step=step,
            based_on=self._based_on.hex(),
            steps=self.length or UNSET,
            data=self.data.hex(),
            testnet=launcher.testnet.supervisor if launcher.testnet else 0,
        )
        for attempts_left in reversed(range(RESTARTS_MAX)):
            try:
                self._connect(launcher.ask_when_up("attach", request))
                on_attached()
                resume = self._serve_until_resumed()
                break
            except NodeGone:
                if self._was_dismissed or not attempts_left:
                    raise
        if resume.failure is not None:
            raise resume.failure.as_error()
        return resume.step

    def _connect(self, answer: dict[str, str]) -> None:
        try:
            channel = Channel.connect(int(answer["port"]), bytes.fromhex(answer["token"]))
        except OSError as error:
            raise NodeGone(
                f"cannot connect to the node: {error.strerror}",
                why="the program and its node must share a machine and its loopback interface",
                fix="stop the node, so that the program starts its own: gossamer stop",
            ) from error
        _channels.add(channel)
        self.peer, self._heard_s = answer["peer"], time.perf_counter()
        self._unreported = self._unreported_own = 0
        self._endpoint = Endpoint(channel, on_command=self._on_command, progress=self._progress)
        self._endpoint.limit = OPEN_ENDED.steps
        self._endpoint.start()

    def reopen(self) -> None:
        """Attach again, which replaces the weights with the swarm's. Raises GossamerError."""
        self.close()
        self._based_on, self.is_alone, self._quiet_until_s = b"", False, time.perf_counter() + QUIET_S
        try:
            self.open(self._endpoint.step)
        except BaseException:
            self.close()
            raise

    def _recover(self) -> None:
        """Start a new node after the old one has died, or else go on alone."""
        now_s = time.perf_counter()
        if not self._was_dismissed:
            self._weights.check(thoroughly=True)  # The node disconnects a program that has diverged.
        try:
            if self._was_dismissed:
                raise GossamerError("the node was stopped")
            if len(self._restarts_s) == RESTARTS_MAX and now_s - self._restarts_s[0] < RESTARTS_S:
                raise GossamerError("the node keeps dying", fix=f"read its log: {self._launcher.log_file}")
            self._restarts_s.append(now_s)
            log.warning("lost the connection to the node; training continues when it is back")
            self.open(self._endpoint.step)
            log.info("the node is back")
        except GossamerError as error:
            self.close()
            self._has_lonely_steps = True
            self._warn(f"training continues alone, and nothing is merged any more: {describe(error)}")

    # --- training -----------------------------------------------------------------------------------------------------

    def after_step(self, steps: int) -> None:
        if self.is_alone:
            return
        endpoint = self._endpoint
        with endpoint.changed:
            self._times.add((time.perf_counter() - self._stepped_s) / steps)
            passed, self.passed = self.passed, 0
            endpoint.step += steps + passed
            endpoint.tokens += steps
            self._unreported += steps + passed
            self._unreported_own += steps
            self._is_urgent |= self._times.has_rested and self._has_long_rests()
            if self._is_urgent or endpoint.is_report_due():
                endpoint.report()
        if endpoint.jobs or endpoint.step >= endpoint.limit:
            self._serve_between_steps()
        if self._times.has_rested and (bursts := self._times.bursts):
            # The same merges then have everyone's burst.
            awaited = partial(self._pacing.awaited, endpoint.step, bursts)
            self._wait_for_members(awaited, self._pacing.burst_wait_s(bursts))
        self._wait_for_members(partial(self._pacing.resting_with_more_steps, endpoint.step), BURST_WAIT_S_MAX)
        self._wait_for_seat()
        news = self.news
        self._pacing.check_overrun(endpoint.step, [e for e in news.positions if e.peer not in news.holders])
        self._pauses_s.append(self._pause() if self.news.stepping else 0.0)
        if endpoint.is_closed:
            self._recover()
        self._stepped_s = time.perf_counter()

    def _serve_between_steps(self) -> None:
        endpoint = self._endpoint
        deadline_s = time.perf_counter() + HELD_S + HELD_STEPS * self._times.step_s
        while not endpoint.is_closed:
            if endpoint.jobs:
                self._serve_next()
            elif endpoint.step < endpoint.limit:
                return
            elif not self._wait(lambda: endpoint.step < endpoint.limit, deadline_s - time.perf_counter()):
                endpoint.limit = OPEN_ENDED.steps

    def _pause(self) -> float:
        """Wait for slower members while serving the node, and return for how long."""
        endpoint, now_s = self._endpoint, time.perf_counter()
        step = endpoint.step - round(longest_stride([*self.news.holders.values()]))
        pause_s = self._pacing.pause_s(
            step, self._times.step_s, self.news.stepping, now_s - self._heard_s, self._times.bursts
        )
        while not endpoint.is_closed and (left_s := now_s + pause_s - time.perf_counter()) > 0:
            if self._wait(lambda: False, left_s):
                self._serve_next()
        return pause_s

    def _wait_for_members(
        self, select: Callable[[Sequence[MemberPosition]], list[MemberPosition]], timeout_s: float
    ) -> None:
        """Serve the node until ``select`` finds no member to wait for."""
        endpoint, pacing = self._endpoint, self._pacing
        deadline_s = time.perf_counter() + timeout_s
        while not endpoint.is_closed and (awaited := select(self.news.positions)):
            if time.perf_counter() >= deadline_s:
                pacing.give_up(awaited)
                return
            if self._wait(lambda: False, POLL_S):
                self._serve_next()
            else:
                pacing.note_pause(POLL_S, awaited[0].peer)

    def _wait_for_seat(self) -> None:
        """Serve the node for as long as it reports that further steps could not count."""
        while self.news.lacks_seat and not self._endpoint.is_closed:
            if time.perf_counter() > self._heard_s + SILENT_S:
                return
            if self._wait(lambda: False, SEAT_POLL_S):
                self._serve_next()

    def _has_long_rests(self) -> bool:
        return (bursts := self._times.bursts) is not None and bursts.rest_s >= LONG_REST_S

    def _report_last_steps(self) -> None:
        """Report the end of a burst, which no further step will do. This runs on the endpoint's thread."""
        with self._endpoint.changed:
            is_resting = time.perf_counter() > self._stepped_s + REPORT_S
            if self._times.bursts and self._unreported and is_resting and not self._is_leaving:
                self._is_urgent |= self._has_long_rests()
                self._endpoint.report()

    def _progress(self) -> protocol.Progress:
        if self._times.count < 2:
            return protocol.Progress(self._endpoint.step)
        steps, own, self._unreported, self._unreported_own = self._unreported, self._unreported_own, 0, 0
        is_urgent, self._is_urgent = self._is_urgent, False
        return protocol.Progress(
            self._endpoint.step,
            steps=steps,
            tokens=own,
            seconds=own * (self._times.step_s + statistics.fmean(self._pauses_s.copy())),
            loss=self._logged.take_loss(),
            own_step_s=self._times.step_s,
            fingerprint=self._weights.fingerprint,
            is_urgent=is_urgent,
        )

    # --- waiting for the node -----------------------------------------------------------------------------------------

    def merge(self) -> None:
        """Return once all steps are merged. Raises GossamerError if they cannot be."""
        resume = self._request(lambda step, tokens: protocol.WantMerge(step, tokens))
        if resume is None:
            raise NodeGone(
                "the steps cannot be merged", why="the node is gone", fix="start the program again"
            )
        if resume.failure is not None:
            raise resume.failure.as_error()

    def leave(self, wait_s: float, back_up: Callable[[GossamerError], object]) -> None:
        """Merge the last steps, and wait at most ``wait_s`` for the other members to finish.

        ``back_up`` receives the warning, if the model keeps weights that the run has moved on from.
        """
        self._is_leaving = True
        try:
            resume = self._request(
                lambda step, tokens: protocol.Leave(step, tokens, False, wait_s, self._pacing.has_own_data)
            )
        except KeyboardInterrupt:
            log.warning("not waiting any longer: the model may lack the other members' latest steps")
            self.abandon()
            return
        self.close()
        self.keep_lonely_steps(back_up)
        if resume is not None and resume.failure is not None:
            if isinstance(error := resume.failure.as_error(), protocol.OthersContinue):
                back_up(error)
            self._warn(describe(error))
        if resume is not None and resume.is_node_stopping:
            self._launcher.wait_stopped()

    def keep_lonely_steps(self, back_up: Callable[[GossamerError], object]) -> None:
        """Have ``back_up`` save the weights of a program that has gone on without its node."""
        if self._has_lonely_steps:
            self._has_lonely_steps = False
            back_up(error := GossamerError("the run lacks this program's last steps", why="its node is gone"))
            self._warn(describe(error))

    def abandon(self) -> None:
        """Hand the weights to the node, which merges them, and leave at once."""
        self._is_leaving = True
        if not self.is_alone and hasattr(self, "_endpoint"):
            self._send(partial(protocol.Leave, interrupted=True))
            with contextlib.suppress(GossamerError), contextlib.closing(self):
                self._serve_until_resumed(INTERRUPTED_S)

    def close(self) -> None:
        self.is_alone = True
        if hasattr(self, "_endpoint"):
            self._endpoint.channel.close()

    def _request(self, event: Callable[[int, int], protocol.Event]) -> protocol.Resume | None:
        while not self.is_alone:
            self._send(event)
            try:
                return self._serve_until_resumed()
            except NodeGone:
                self._recover()
        return None

    def _send(self, event: Callable[[int, int], protocol.Event]) -> None:
        endpoint = self._endpoint
        self._logged.read_devices()
        self._pass_on_logged()
        with endpoint.changed:
            endpoint.step, self.passed = endpoint.step + self.passed, 0
        endpoint.send(event(endpoint.step, endpoint.tokens))

    def _pass_on_logged(self) -> None:
        self._logged.write()
        with self._endpoint.changed:
            if values := self._logged.take_latest():
                self._endpoint.send(protocol.Logged(values))

    def _serve_until_resumed(self, timeout_s: float = float("inf")) -> protocol.Resume:
        endpoint, now_s = self._endpoint, time.perf_counter()
        deadline_s, report_s, self._heard_s = now_s + timeout_s, now_s + REPORT_AFTER_S, now_s
        while True:
            if endpoint.jobs and (resume := self._serve_next()):
                self._stepped_s = time.perf_counter()
                return resume
            now_s = time.perf_counter()
            if (endpoint.is_closed and not endpoint.jobs) or now_s > min(
                deadline_s, self._heard_s + SILENT_S
            ):
                endpoint.channel.close()
                raise NodeGone("the node has stopped", fix=f"read its log: {self._launcher.log_file}")
            if now_s > report_s and self.news.waiting:
                log.info("%s", self.news.waiting)
                report_s = now_s + REPORT_EVERY_S
            self._wait(lambda: False, 0.5)

    def _wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        endpoint = self._endpoint
        with endpoint.changed:
            return endpoint.changed.wait_for(
                lambda: bool(endpoint.jobs) or endpoint.is_closed or condition(), timeout_s
            )

    # --- commands -----------------------------------------------------------------------------------------------------

    def _serve_next(self) -> protocol.Resume | None:
        endpoint = self._endpoint
        with uninterrupted():
            if (job := endpoint.next_job()) is None:
                return None
            if isinstance(job.command, protocol.Resume):
                with endpoint.changed:
                    endpoint.step, endpoint.tokens = job.command.step, job.command.tokens
                endpoint.reply(job)
                return job.command
            order = _ORDERS[type(job.command)]
            span = job.command.span if isinstance(job.command, protocol.OnRange) else slice(None)
            try:
                self._weights.execute(order, endpoint.buffer, span)
            except BaseException:
                self.close()  # The node continues from the last merge.
                raise
            self._based_on = self._based_on if order == Order.READ else b""
            endpoint.reply(job)
        return None

    def _on_command(self, job: Job | None) -> None:
        """Handle an immediate command, on the endpoint's thread."""
        if job is not None and isinstance(job.command, protocol.Goodbye):
            self._was_dismissed = True
        elif job is not None and isinstance(news := job.command, protocol.News):
            self.news, self._heard_s = news, time.perf_counter()
            self._report_last_steps()
            self._pass_on_logged()
            self.has_had_company |= bool(news.peers)
            self._based_on = news.based_on or self._based_on
            problems = news.problems if self._heard_s > self._quiet_until_s else []
            kinds = {"".join(filter(str.isalpha, problem)): problem for problem in problems}
            for kind in kinds.keys() - self._problems:  # A countdown in the text makes no new problem.
                self._warn(kinds[kind])
            self._problems = set(kinds)

    def _warn(self, text: str) -> None:
        log.warning("%s", self._launcher.adapt_commands(text))
