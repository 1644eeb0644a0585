"""The dashboard's back end: polls node status, keeps the loss history and pushes updates to open browser windows.

While no window is open it only polls. A new window gets the full history once, then incremental updates. A
window that falls behind is disconnected; its browser reconnects and gets the full history again.
"""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.daemon.dashboard.samples import GeneratedSample, SampleBudget
from gossamer.node.daemon.dashboard.scene import MonitoredNode, Scene, scene_of

POLL_S = 1.0
POLL_S_PER_MEMBER = 0.005
"""Added to the polling interval for each member, because a poll takes 10 us per member."""
IDLE_POLL_S_MAX = 5.0
IDLE_POLL_SHARE = 1 / 200
"""With no window open, the interval is this fraction of the uptime, up to IDLE_POLL_S_MAX. Charts resolve no more."""
WINDOWS_MAX = 8
MESSAGES_BEHIND_MAX = 8
FAULT_PAUSE_S = 60.0
POINTS_MAX = 1 << 14
"""At this size, every second point is dropped and the sampling rate is halved."""
MERGES_MAX = 1 << 10

log = structlog.get_logger()


class DashboardSource(Protocol):
    async def poll(self) -> Sequence[MonitoredNode]:
        """Return the current state of the nodes."""

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        """Generate about ``count`` bytes of sample text, or return None if there is nothing to show."""


class Points(msgspec.Struct, frozen=True):
    at_s: list[float]
    """Seconds since the dashboard started."""
    step: list[int]
    loss: list[float]


class Curve:
    def __init__(self) -> None:
        self._at_s = array("d")
        self._step = array("q")
        self._loss = array("f")
        self._every_s = 0.0

    def add(self, at_s: float, step: int, loss: float) -> bool:
        """Add a point and return True, unless the step is unchanged or the sampling interval has not passed."""
        if self._at_s and (step == self._step[-1] or at_s - self._at_s[-1] < self._every_s):
            return False
        self._at_s.append(at_s)
        self._step.append(step)
        self._loss.append(loss)
        if len(self._at_s) == POINTS_MAX:
            self._every_s = 2 * (at_s - self._at_s[0]) / POINTS_MAX
            for part in (self._at_s, self._step, self._loss):
                del part[1::2]
        return True

    def points(self) -> Points:
        return Points(
            [round(at_s, 2) for at_s in self._at_s],
            self._step.tolist(),
            [round(loss, 4) for loss in self._loss],
        )


class MergeMark(msgspec.Struct, frozen=True):
    at_s: float
    height: int
    contributors: int


class MergeMarks:
    """The merges of one run, without duplicates if several nodes report them."""

    def __init__(self) -> None:
        self.marks: list[MergeMark] = []
        self._height = 0

    def add(self, merge: MergeMark) -> bool:
        if merge.height <= self._height:
            return False
        self._height = merge.height
        self.marks.append(merge)
        if len(self.marks) == MERGES_MAX:
            del self.marks[1::2]
        return True


class SampleText(msgspec.Struct, frozen=True):
    at_s: float
    name: str
    text: str


class DashboardEvent(msgspec.Struct, frozen=True, kw_only=True):
    everything: bool
    """True for the full history, False for an incremental update."""
    at_s: float
    scene: Scene
    curves: dict[str, Points]
    merges: list[MergeMark]
    text: SampleText | None


class Dashboard:
    def __init__(self, source: DashboardSource) -> None:
        self._source = source
        self._began_s = trio.current_time()
        self._nodes: Sequence[MonitoredNode] = ()
        self._curves: dict[str, Curve] = {}
        self._merges = MergeMarks()
        self._text: SampleText | None = None
        self._windows: set[trio.MemorySendChannel[bytes]] = set()
        self._opened = ChangeNotifier()

    async def run(self) -> None:
        """Poll and generate samples until cancelled. Exceptions are logged and never reach the node."""
        async with trio.open_nursery() as nursery:
            for work in (self._poll_forever, self._generate_samples):
                nursery.start_soon(_restart_on_error, work)

    def open_window(self) -> trio.MemoryReceiveChannel[bytes] | None:
        """Return a stream of the full history followed by updates, or None if too many windows are open."""
        if len(self._windows) == WINDOWS_MAX:
            return None
        send, receive = trio.open_memory_channel[bytes](MESSAGES_BEHIND_MAX)
        curves = {key: curve.points() for key, curve in self._curves.items()}
        send.send_nowait(self._message(curves, self._merges.marks, everything=True))
        self._windows.add(send)
        self._opened.notify()
        return receive

    async def _poll_forever(self) -> None:
        while True:
            self._nodes = await self._source.poll()
            curves, merges = self._update_history()
            if self._windows:
                self._broadcast(self._message(curves, merges))
            with trio.move_on_after(self._pause_s()):
                await self._opened.wait()

    def _pause_s(self) -> float:
        members = max((len(node.status.peers) for node in self._nodes if node.status), default=0)
        pause_s = POLL_S + POLL_S_PER_MEMBER * members
        if self._windows:
            return pause_s
        return max(pause_s, min(IDLE_POLL_S_MAX, IDLE_POLL_SHARE * self._uptime_s()))

    def _update_history(self) -> tuple[dict[str, Points], list[MergeMark]]:
        at_s, points, merges = self._uptime_s(), {}, []
        for node in self._nodes:
            status = node.status
            if status is None or not node.up:
                continue
            if status.loss is not None:
                curve = self._curves.setdefault(node.key, Curve())
                if curve.add(at_s, status.step, status.loss):
                    points[node.key] = Points([round(at_s, 2)], [status.step], [round(status.loss, 4)])
            last, ago_s = status.last_merge, status.last_merge_s_ago
            if last is not None and ago_s is not None and not node.alone:
                merge = MergeMark(round(at_s - ago_s, 2), last.height, len(last.contributors))
                if self._merges.add(merge):
                    merges.append(merge)
        return points, merges

    def _message(
        self, curves: dict[str, Points], merges: list[MergeMark], *, everything: bool = False
    ) -> bytes:
        message = DashboardEvent(
            everything=everything,
            at_s=round(self._uptime_s(), 2),
            scene=scene_of(self._nodes),
            curves=curves,
            merges=merges,
            text=self._text,
        )
        return b"data: " + msgspec.json.encode(message) + b"\n\n"

    def _broadcast(self, message: bytes) -> None:
        for window in [*self._windows]:
            try:
                window.send_nowait(message)
            except (trio.WouldBlock, trio.BrokenResourceError):
                window.close()
                self._windows.remove(window)

    async def _generate_samples(self) -> None:
        budget = SampleBudget()
        while True:
            while not self._windows:
                await self._opened.wait()
            sample = None
            # Fails if the node is still starting or has no model.
            with contextlib.suppress(GossamerError):
                sample = await self._source.generate_sample(budget.bytes)
            if sample is not None:
                self._text = SampleText(round(self._uptime_s(), 2), sample.name, sample.text)
            await trio.sleep(budget.pause_s(sample))

    def _uptime_s(self) -> float:
        return trio.current_time() - self._began_s


async def _restart_on_error(work: Callable[[], Awaitable[None]]) -> None:
    while True:
        try:
            await work()
        except Exception:
            log.exception("the dashboard failed")
        await trio.sleep(FAULT_PAUSE_S)
