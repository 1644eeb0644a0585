"""The dashboard's back end: polls node status, keeps the loss history and pushes updates to open browser windows.

While no window is open it only polls. A new window gets the full history once, then incremental updates. The
tabs of one browser share a window. One that falls behind is disconnected;
its browser reconnects and gets the full history again.
"""

import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Protocol

import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.daemon.dashboard.samples import GeneratedSample, SampleBudget
from gossamer.node.daemon.dashboard.scene import MonitoredNode, Scene, scene_of
from gossamer.node.history.loss_curves import LossCurve, Points, add_loss, losses_in

POLL_S = 1.0
POLL_S_PER_MEMBER = 0.005
"""Added to the polling interval for each member, because a poll takes 10 us per member."""
IDLE_POLL_S_MAX = 5.0
IDLE_POLL_SHARE = 1 / 200
"""With no window open, the interval is this fraction of the uptime, up to IDLE_POLL_S_MAX. Charts resolve no more."""
WINDOWS_MAX = 8
MESSAGES_BEHIND_MAX = 8
FAULT_PAUSE_S = 60.0
MERGE_MARKS_MAX = 40

log = structlog.get_logger()


class DashboardSource(Protocol):
    async def poll(self) -> Sequence[MonitoredNode]:
        """Return the current state of the nodes."""

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        """Generate about ``count`` bytes of sample text, or return None if there is nothing to show."""


class MergeMarks:
    """The steps at which merges were seen, for as long as each can be marked in a chart."""

    def __init__(self) -> None:
        self.steps: list[int] = []
        self._height = 0

    def add(self, height: int, step: int) -> None:
        """Note the latest merge. If the first was missed or there are too many, none are marked from then on."""
        if height > self._height:
            is_markable = height <= MERGE_MARKS_MAX and (height == 1 or self.steps)
            self.steps = [*self.steps, step] if is_markable else []
            self._height = height


class SampleText(msgspec.Struct, frozen=True):
    at_s: float
    name: str
    text: str


class DashboardEvent(msgspec.Struct, frozen=True, kw_only=True):
    everything: bool
    """True if ``curves`` holds the whole curves, False if it holds only their new points."""
    instance: str
    """It changes with the token."""
    at_s: float
    scene: Scene
    curves: dict[str, Points]
    merge_steps: list[int]
    text: SampleText | None


class Dashboard:
    def __init__(
        self, source: DashboardSource, adapt_commands: Callable[[str], str] = str, instance: str = ""
    ) -> None:
        self.instance = instance or secrets.token_hex(4)
        self._adapt_commands = adapt_commands
        self._source = source
        self._began_s = trio.current_time()
        self._nodes: Sequence[MonitoredNode] = ()
        self._polled_curves: dict[str, LossCurve] = {}
        self._shown_curves: dict[str, Points] = {}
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
        send.send_nowait(self._message(self._shown_curves, everything=True))
        self._windows.add(send)
        self._opened.notify()
        return receive

    async def _poll_forever(self) -> None:
        while True:
            self._nodes = await self._source.poll()
            self._mark_merges()
            before = self._shown_curves
            self._shown_curves = {key: Points([*c.step], [*c.loss]) for key, c in self._curves().items()}
            if self._windows:
                added = _added_points(before, self._shown_curves)
                curves = self._shown_curves if added is None else added
                self._broadcast(self._message(curves, everything=added is None))
            with trio.move_on_after(self._pause_s()):
                await self._opened.wait()

    def _pause_s(self) -> float:
        members = max((len(node.status.peers) for node in self._nodes if node.status), default=0)
        pause_s = POLL_S + POLL_S_PER_MEMBER * members
        if self._windows:
            return pause_s
        return max(pause_s, min(IDLE_POLL_S_MAX, IDLE_POLL_SHARE * self._uptime_s()))

    def _curves(self) -> Mapping[str, LossCurve]:
        """Return the curves that a node has recorded itself, or else those collected by polling."""
        for node in self._nodes:
            if node.curves is not None:
                return node.curves
        monitored = {node.key for node in self._nodes}
        reports = [
            (peer, step, loss)
            for node in self._nodes
            if node.up and node.status is not None
            for peer, step, loss in losses_in(node.status)
            if peer == node.key or peer not in monitored
        ]
        # Several nodes may report on one member. Sorting makes the report with the highest step win.
        for peer, (step, loss) in {peer: (step, loss) for peer, step, loss in sorted(reports)}.items():
            add_loss(self._polled_curves, peer, step, loss)
        return self._polled_curves

    def _mark_merges(self) -> None:
        for node in self._nodes:
            status = node.status
            if status is not None and status.last_merge is not None and node.up and not node.alone:
                self._merges.add(status.last_merge.height, status.progress)

    def _message(self, curves: dict[str, Points], *, everything: bool) -> bytes:
        message = DashboardEvent(
            everything=everything,
            at_s=round(self._uptime_s(), 2),
            instance=self.instance,
            scene=scene_of(self._nodes, self._adapt_commands),
            curves=curves,
            merge_steps=self._merges.steps,
            text=self._text,
        )
        return b"data: " + msgspec.json.encode(message) + b"\n\n"

    def _broadcast(self, message: bytes) -> None:
        for window in [*self._windows]:
            try:
                window.send_nowait(message)
            except trio.WouldBlock, trio.BrokenResourceError:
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


def _added_points(before: Mapping[str, Points], after: Mapping[str, Points]) -> dict[str, Points] | None:
    """Return the points that were appended, or None if a curve was thinned or cut back."""
    added = {}
    for key, curve in after.items():
        known = before.get(key, Points())
        count = len(known.step)
        if Points(curve.step[:count], curve.loss[:count]) != known:
            return None
        if len(curve.step) > count:
            added[key] = Points(curve.step[count:], curve.loss[count:])
    return added


async def _restart_on_error(work: Callable[[], Awaitable[None]]) -> None:
    while True:
        try:
            await work()
        except Exception:
            log.exception("the dashboard failed")
        await trio.sleep(FAULT_PAUSE_S)
