"""Decides when a node is paused: it then has no trainer process, but remains a member.

The user's commands, ``--hours``, ``--no-train`` and the rules of ``node.progress.yielding`` determine ``is_wanted``.
The mode then stops training, writes a checkpoint and takes over the live weights, and the supervisor
(``node.duties.supervision``) later starts a new trainer.
"""

import math
from collections.abc import Mapping

import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.home import run_files
from gossamer.node.home.hours import Hours
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.status import PauseStage, PauseStatus, YieldsTo
from gossamer.training.spec.run_spec import RunSpec

CLOCK_POLL_S = 5.0
"""A pause ends by the wall clock, because the event loop's clock stands still while the machine sleeps."""
RETRY_S = 600.0
"""A node that resumes by itself tries again this long after a failure, because its user may be away."""

log = structlog.get_logger()


def check_pausable(spec: RunSpec) -> None:
    """Raise GossamerError unless the run is trained by a process that the node can end and start again."""
    if spec.is_custom:
        raise GossamerError(
            "this run cannot be paused by its node",
            why="your own program trains it, and only that program can free its memory",
            fix="end the program, and start it again later: it continues from the swarm's weights",
        )
    if spec.probes_weights:
        raise GossamerError(
            "a run in one-byte mode without adapters cannot be paused",
            why="the node itself holds the model, and needs it to apply the other members' probes",
            fix="stop the node, which loses nothing: gossamer stop    later: gossamer run",
        )


def check_standby(spec: RunSpec, *, trains: bool, hours: Hours | None) -> None:
    """Raise GossamerError if the run does not support ``--no-train`` or ``--hours``."""
    if spec.probes_weights and not trains:
        raise GossamerError(
            "--no-train is not available in one-byte mode without adapters",
            why="that mode has no merges to keep, and every member needs the model to apply the probes",
            fix=["pass --train", "or only introduce its members: gossamer join 'INVITE' --bootstrap-only"],
            setting="train",
        )
    if hours and trains:
        try:
            check_pausable(spec)
        except GossamerError as error:
            raise GossamerError(
                f"--hours is not available, because {error.what}",
                why=error.why,
                fix=["pass --hours always", "or remove hours from config.toml"],
                setting="hours",
            ) from error


def check_trains(trains: bool) -> None:
    if not trains:
        raise GossamerError(
            "this node only keeps and serves the merges",
            why="it has the option --no-train, or the setting train = false",
            fix="to train here, stop it: gossamer stop    then: gossamer run --train",
        )


class PauseRequest(msgspec.Struct, frozen=True):
    """The user's last command, which overrides the hours until ``until_s``, or for good if that is None."""

    paused: bool = False
    until_s: float | None = 0.0


FILE = StoredFile(run_files.PAUSE, PauseRequest, JSON)


class Pause:
    """``changed`` is notified of every change."""

    def __init__(self, runtime: Runtime, options: NodeOptions, changed: ChangeNotifier) -> None:
        self._runtime = runtime
        self._trains, self._hours = options.trains, options.hours
        self._changed = changed
        self._requested = ChangeNotifier()
        self._request = self._saved = PauseRequest()
        self._saving = trio.Lock()
        self._failure = ""
        self._held_until_s = 0.0
        """Prolongs a pause for the node's own reasons, which a restart forgets."""
        self._demands: Mapping[YieldsTo, str] = {}
        self._has_yielded = False
        """Whether a demand has applied since the user's last command."""
        self.overridden: set[YieldsTo] = set()
        """The demands that have lasted since a ``resume``."""
        self._is_held_for_plan = False
        self.is_wanted = False
        self.is_active = False
        """True from the last step before a pause until a new trainer is ready. Heartbeats announce it."""
        self.has_freed_device = False

    def reconfigure(self, options: NodeOptions) -> None:
        """Follow changed hours. They end the effect of a ``resume``, which lasted until the old ones began."""
        if options.hours != self._hours:
            self._hours = options.hours
            self._set(self._request if self._request.paused else PauseRequest())

    async def load(self) -> None:
        if stored := await FILE.read_or(self._runtime.disk, None):
            self._request = self._saved = stored
        self._update()

    async def save(self) -> None:
        async with self._saving:
            while (request := self._request) != self._saved:
                try:
                    await FILE.write(self._runtime.disk, request)
                except OSError as error:
                    log.warning("a restart will forget this pause or resume", why=error.strerror)
                self._saved = request

    async def run(self) -> None:
        """Store requests, and follow the clock."""
        while True:
            if self._request != self._saved:
                await self.save()
            self._update()
            left_s = self._paused_until_s() - self._runtime.wall_time_s()
            poll_s = CLOCK_POLL_S if self._hours or self.is_wanted else math.inf
            with trio.move_on_after(min(left_s, poll_s) if left_s > 0 else poll_s):
                await self._requested.wait()

    def request(self, seconds: float | None) -> None:
        """Pause for ``seconds`` from now, or until ``cancel``. This replaces an earlier request."""
        self._set(PauseRequest(True, None if seconds is None else self._runtime.wall_time_s() + seconds))

    def cancel(self) -> None:
        """Train now. That overrides the hours until they next end, and each current demand for as long as it lasts."""
        self.overridden = set(self._demands)
        self._set(PauseRequest(False, self._next_start_s(self._runtime.wall_time_s())))

    def yield_to(self, demands: Mapping[YieldsTo, str]) -> None:
        """Pause while there are ``demands`` on the machine. Each has a description, and the first is shown."""
        if demands != self._demands:
            self._demands = demands
            self.overridden &= demands.keys()
            self._update()
            self._requested.notify()

    def hold_for_plan(self, is_held: bool) -> None:
        """Pause while the node obtains what another plan needs. The next trainer then has that plan."""
        self._is_held_for_plan = is_held
        self._update()

    def _demand(self) -> YieldsTo | None:
        return next((each for each in self._demands if each not in self.overridden), None)

    def _set(self, request: PauseRequest) -> None:
        self._request, self._held_until_s, self._failure = request, 0.0, ""
        self._has_yielded = False
        self._update()
        self._requested.notify()

    def failed_to_resume(self, error: GossamerError) -> None:
        """Stay paused. The device is probably still in use, which is no reason to leave the swarm."""
        retries = self._hours or self._has_yielded
        self._held_until_s = self._runtime.wall_time_s() + RETRY_S if retries else math.inf
        self._failure = f"{error.what} ({error.why})" if error.why else error.what
        self._update()
        self._requested.notify()

    def follow_run(self, *, is_finished: bool) -> None:
        """Keep the hours from loading the model again while nothing is left to train."""
        if self._hours and self.is_wanted and is_finished:
            self._held_until_s = math.inf
        elif self._hours and self._held_until_s == math.inf:
            self._held_until_s = 0.0

    def _paused_until_s(self) -> float:
        """Return the end of the pause, apart from the hours. It is in the past if there is none."""
        request = self._request
        if not self._trains or (request.paused and request.until_s is None):
            return math.inf
        return max(self._held_until_s, (request.paused and request.until_s) or 0.0)

    def _is_off_hours(self, at_s: float) -> bool:
        if self._hours is None or (not self._request.paused and at_s < (self._request.until_s or 0.0)):
            return False
        return not self._hours.contains(at_s, self._runtime.local_time)

    def _next_start_s(self, at_s: float) -> float:
        return self._hours.next_start_s(at_s, self._runtime.local_time) if self._hours else at_s

    def _update(self) -> None:
        now_s = self._runtime.wall_time_s()
        yields = self._demand() is not None or self._is_held_for_plan
        self._has_yielded |= yields
        is_wanted = yields or now_s < self._paused_until_s() or self._is_off_hours(now_s)
        if is_wanted != self.is_wanted:
            self.is_wanted, self._failure = is_wanted, self._failure if is_wanted else ""
            self._changed.notify()

    async def wait_wanted(self) -> None:
        while not self.is_wanted:
            await self._changed.wait()

    async def wait_over(self) -> None:
        while self.is_wanted:
            await self._changed.wait()

    def _left_s(self) -> float | None:
        now_s = self._runtime.wall_time_s()
        if (until_s := max(now_s, self._paused_until_s())) == math.inf:
            return None
        return (self._next_start_s(until_s) if self._is_off_hours(until_s) else until_s) - now_s

    @property
    def problem(self) -> str:
        return self._failure and f"training could not resume: {self._failure}. To try again: gossamer resume"

    def status(self) -> PauseStatus | None:
        if not self.is_wanted:
            return PauseStatus(stage="resuming") if self.is_active else None
        stage: PauseStage = "paused" if self.has_freed_device else "pausing"
        now_s = self._runtime.wall_time_s()
        is_held = now_s < self._paused_until_s()
        if self._is_held_for_plan and not (is_held or self._is_off_hours(now_s)):
            return PauseStatus(stage=stage, cause="plan")
        if (demand := self._demand()) and not (is_held or self._is_off_hours(now_s)):
            return PauseStatus(stage=stage, yields_to=demand, reason=self._demands[demand])
        is_scheduled = self._hours and not is_held
        return PauseStatus(
            stage=stage,
            resumes_in_s=self._left_s(),
            failure=self._failure,
            cause="no-train" if not self._trains else "hours" if is_scheduled else "request",
        )


async def starts_paused(runtime: Runtime, options: NodeOptions) -> bool:
    """Return whether a node that is about to be built should do without a trainer for now."""
    pause = Pause(runtime, options, ChangeNotifier())
    await pause.load()
    return pause.is_wanted
