"""The page's side of a node: it looks now and then, remembers the losses, and tells whoever has the page open.

Owns the rhythm and what it may cost. While nobody looks, a look is all that is done. Who looks gets everything once and
then what is new; a window that falls behind is let go of, and its browser comes back and gets everything again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.progress import Progress
from gossamer.node.daemon.dashboard.history import Curve, Merge, MergeMarks, Points
from gossamer.node.daemon.dashboard.samples import Allowance, Written
from gossamer.node.daemon.dashboard.scene import Scene, Watched, scene_of

LOOK_EVERY_S = 1.0
LOOK_S_PER_MEMBER = 0.005
"""To be added: a look takes 10 us for each member."""
UNSEEN_S_MAX = 5.0
UNSEEN_SHARE = 1 / 200
"""Of its age, between looks that nobody waits for, at most the above: a chart shows no more than that."""
WINDOWS_MAX = 8
MESSAGES_BEHIND_MAX = 8
FAULT_PAUSE_S = 60.0

log = structlog.get_logger()


class Subject(Protocol):
    """Whom a page is about."""

    async def look(self) -> Sequence[Watched]:
        """The nodes as they are now."""

    async def write(self, count: int) -> Written | None:
        """About ``count`` bytes that the model writes after its prompt; None while there is nothing to show."""


class Text(msgspec.Struct, frozen=True):
    """What a model wrote, whose, and when that was."""

    at_s: float
    name: str
    text: str


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """What a window is told."""

    everything: bool
    """Whether this is all that there is; otherwise it is what is new."""
    at_s: float
    scene: Scene
    curves: dict[str, Points]
    merges: list[Merge]
    text: Text | None


class Dashboard:
    """Looks at ``subject`` for as long as it runs."""

    def __init__(self, subject: Subject) -> None:
        self._subject = subject
        self._began_s = trio.current_time()
        self._seen: Sequence[Watched] = ()
        self._curves: dict[str, Curve] = {}
        self._merges = MergeMarks()
        self._text: Text | None = None
        self._windows: set[trio.MemorySendChannel[bytes]] = set()
        self._opened = Progress()

    async def run(self) -> None:
        """Look, remember, tell and have the model write, until cancelled. A fault costs the page, never the node."""
        async with trio.open_nursery() as nursery:
            for work in (self._follow, self._let_write):
                nursery.start_soon(_keep_at, work)

    def open_window(self) -> trio.MemoryReceiveChannel[bytes] | None:
        """All that there is, and then what is new; None when too many look."""
        if len(self._windows) == WINDOWS_MAX:
            return None
        send, receive = trio.open_memory_channel[bytes](MESSAGES_BEHIND_MAX)
        curves = {key: curve.points() for key, curve in self._curves.items()}
        send.send_nowait(self._message(curves, self._merges.kept, everything=True))
        self._windows.add(send)
        self._opened.made()
        return receive

    async def _follow(self) -> None:
        while True:
            self._seen = await self._subject.look()
            curves, merges = self._remember()
            if self._windows:
                self._tell(self._message(curves, merges))
            with trio.move_on_after(self._pause_s()):
                await self._opened.wait()

    def _pause_s(self) -> float:
        members = max((len(each.status.peers) for each in self._seen if each.status), default=0)
        pause_s = LOOK_EVERY_S + LOOK_S_PER_MEMBER * members
        return pause_s if self._windows else max(pause_s, min(UNSEEN_S_MAX, UNSEEN_SHARE * self._now_s()))

    def _remember(self) -> tuple[dict[str, Points], list[Merge]]:
        """Take up what was seen; returns what of it is new."""
        at_s, points, merges = self._now_s(), {}, []
        for watched in self._seen:
            status = watched.status
            if status is None or not watched.up:
                continue
            if status.loss is not None:
                curve = self._curves.setdefault(watched.key, Curve())
                if curve.add(at_s, status.step, status.loss):
                    points[watched.key] = Points([round(at_s, 2)], [status.step], [round(status.loss, 4)])
            last, ago_s = status.last_merge, status.last_merge_s_ago
            if last is not None and ago_s is not None and not watched.alone:
                merge = Merge(round(at_s - ago_s, 2), last.height, len(last.contributors))
                if self._merges.add(merge):
                    merges.append(merge)
        return points, merges

    def _message(self, curves: dict[str, Points], merges: list[Merge], *, everything: bool = False) -> bytes:
        message = Message(
            everything=everything,
            at_s=round(self._now_s(), 2),
            scene=scene_of(self._seen),
            curves=curves,
            merges=merges,
            text=self._text,
        )
        return b"data: " + msgspec.json.encode(message) + b"\n\n"

    def _tell(self, message: bytes) -> None:
        for window in [*self._windows]:
            try:
                window.send_nowait(message)
            except (trio.WouldBlock, trio.BrokenResourceError):
                window.close()
                self._windows.remove(window)

    async def _let_write(self) -> None:
        """Have the model write while somebody looks."""
        allowance = Allowance()
        while True:
            while not self._windows:
                await self._opened.wait()
            written = None
            # A node that is starting, or has no model, declines.
            with contextlib.suppress(GossamerError):
                written = await self._subject.write(allowance.bytes)
            if written is not None:
                self._text = Text(round(self._now_s(), 2), written.name, written.text)
            await trio.sleep(allowance.pause_s(written))

    def _now_s(self) -> float:
        """On the clock of the page, which began with this object."""
        return trio.current_time() - self._began_s


async def _keep_at(work: Callable[[], Awaitable[None]]) -> None:
    """Do ``work``, which has no end, again after a fault."""
    while True:
        try:
            await work()
        except Exception:
            log.exception("the dashboard failed")
        await trio.sleep(FAULT_PAUSE_S)
