"""Scripted dashboard sources, and a dashboard server on a real socket in a background thread."""

import contextlib
import math
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import Streamed
from gossamer.node.daemon.dashboard.live import DashboardSource
from gossamer.node.daemon.dashboard.samples import GeneratedSample
from gossamer.node.daemon.dashboard.scene import MonitoredNode
from gossamer.node.daemon.dashboard.server import Actions, serve_dashboard
from gossamer.node.model.chat_request import ChatPart, ChatReply
from gossamer.node.status import Contributions, CurvePoint, HeldOutCurve, MemberContribution, PeerStatus
from tests.cli.fake_node import MERGE, PEERS, status_of

KEY = "a-key"
POINTS = [
    CurvePoint(step=0, height=0, loss=3.0),
    CurvePoint(step=20, height=4, loss=2.0),
    CurvePoint(step=45, height=9, loss=2.5),
]
CURVE = HeldOutCurve(points=POINTS, best=POINTS[1], sample_size=2048, rising=True, best_is_clear=True)
CONTRIBUTIONS = Contributions(
    merges=12,
    merges_counted=12,
    member_count=3,
    members=[
        MemberContribution(peer=PEERS[1], name="Bo", tokens=6000, merges=12, share=0.6),
        MemberContribution(peer=PEERS[0], name="Ada", tokens=3000, merges=11, share=0.3),
        MemberContribution(peer=PEERS[2], name="", tokens=None, merges=2, share=0.1),
    ],
)


def member(peer: str, **changes: object) -> PeerStatus:
    """Return a live, connected member's status, with ``changes`` applied."""
    known = {"state": "alive", "connected": True, "relay": None, "last_problem": ""}
    return replace(status_of(0).peers[0], peer=peer, **(known | changes))


def watched(index: int = 0, *, state: str = "training", merges: int = 0, **changes: object) -> MonitoredNode:
    """Return ``PEERS[index]`` as a monitored node that has just completed merge number ``merges``."""
    merged = {"last_merge": replace(MERGE, height=merges), "last_merge_s_ago": 0.0} if merges else {}
    status = status_of(index, **(merged | changes))
    return MonitoredNode(status.name, state, status)


@dataclass
class ScriptedSource:
    """A dashboard source that returns ``seen`` on each poll."""

    nodes: Sequence[MonitoredNode] = field(default_factory=lambda: [watched(peers=[member(PEERS[1])])])
    text: GeneratedSample | None = None
    polls: int = 0
    requests: list[int] = field(default_factory=list)

    async def poll(self) -> Sequence[MonitoredNode]:
        self.polls += 1
        return self.nodes

    async def generate_sample(self, count: int) -> GeneratedSample | None:
        self.requests.append(count)
        return self.text


@dataclass
class LearningSource(ScriptedSource):
    """A source that takes one step per poll, with a falling loss."""

    steps: int = 0
    taken: threading.Event = field(default_factory=threading.Event)
    """Set after ``steps`` polls."""

    async def poll(self) -> Sequence[MonitoredNode]:
        self.polls += 1
        if self.polls == self.steps:
            self.taken.set()
        loss = 1.5 + 4 * math.exp(-self.polls / 2000) + 0.1 * math.sin(self.polls)
        return [watched(step=self.polls, steps_total=1 << 20, loss=loss, peers=[])]


class EchoModel:
    """A handler of ``chat`` that repeats the question, unless that is "fail" or "endless"."""

    PART_S = 0.05

    def __init__(self):
        self.requests = []

    async def chat(self, request):
        self.requests.append(request)
        return Streamed(partial(self._answer, request.which or "tuned", request.messages[0].content))

    async def _answer(self, side, question, send):
        if (side, question) == ("tuned", "fail"):
            raise GossamerError("it is paused", fix="gossamer resume")
        which = "base" if side == "base" else "anchor"
        await send(ChatPart(text=f"{side}: {question}", which=which))
        while question == "endless":
            await trio.sleep(self.PART_S)
            await send(ChatPart(text="."))
        return ChatReply(context=64, which=which)


@contextlib.contextmanager
def running_dashboard(
    subject: DashboardSource, actions: Actions | None = None, port: int = 0, **options: object
) -> Iterator[str]:
    """Serve a dashboard for the duration of the block, and yield its URL."""
    ready, started, scope = threading.Event(), [], trio.CancelScope()

    async def serve() -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                url = await nursery.start(
                    partial(serve_dashboard, subject, port=port, key=KEY, actions=actions or {}, **options)
                )
                started.append((trio.lowlevel.current_trio_token(), url))
                ready.set()

    thread = threading.Thread(target=trio.run, args=(serve,))
    thread.start()
    assert ready.wait(10)
    token, url = started[0]
    try:
        yield url
    finally:
        trio.from_thread.run_sync(scope.cancel, trio_token=token)
        thread.join(10)


MARKUP = "<img src=x onerror=document.title='run'><script>document.title='run'</script>"
