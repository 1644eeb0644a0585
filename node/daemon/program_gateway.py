"""Lets a user's program connect to its node, and keeps it informed about the swarm."""

import contextlib
from collections.abc import Callable
from typing import Any

import trio
from msgspec.structs import replace

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import Attach
from gossamer.node.daemon.monitoring.progress_log import progress_text
from gossamer.node.home.folder import AlreadyRunning
from gossamer.node.home.testnet_member import end_with_process
from gossamer.node.progress.pause import check_trains
from gossamer.node.status import NodeStatus
from gossamer.node.trainer.channel import Channel, ChannelListener
from gossamer.node.trainer.link import TrainerLink
from gossamer.node.trainer.program import Program, Programs
from gossamer.node.trainer.protocol import VERSION, Event, Leave, Logged, News, WantMerge
from gossamer.training.spec.run_spec import RunSpec, check_custom, run_id

CONNECT_S = 10.0
FIRST_PROGRAM_S = 60.0
"""How long a node that a program has started waits for it, before it joins the swarm."""
PREDECESSOR_S = 3.0
"""How long a program waits for the node to notice that the previous one has ended."""
NEWS_S = 0.25


class ProgramGateway:
    """Its tasks run in ``nursery``. ``owns_node`` is true if a program has started this node."""

    _sessions: Programs
    _status: Callable[[], NodeStatus]

    def __init__(
        self, spec: RunSpec, peer: str, nursery: trio.Nursery, *, owns_node: bool, trains: bool = True
    ) -> None:
        self._trains = trains
        self._spec = spec
        self._peer = peer
        self._nursery = nursery
        self._owns_node = owns_node
        self._opened = trio.Event()
        self._arrived = trio.Event()
        self._slot = trio.Semaphore(1)
        self._pid = 0

    async def open(self, sessions: Programs, status: Callable[[], NodeStatus]) -> None:
        """Start passing programs to ``sessions``. Call this before the node runs."""
        self._sessions, self._status, sessions.stops_node = sessions, status, self._owns_node
        self._opened.set()
        with trio.move_on_after(FIRST_PROGRAM_S if self._owns_node else 0):
            await self._arrived.wait()

    async def attach(self, request: Attach) -> dict[str, Any]:
        self._check(request)
        await self._opened.wait()
        with trio.move_on_after(PREDECESSOR_S) as waiting:
            await self._slot.acquire()
        if waiting.cancelled_caught:
            raise AlreadyRunning(
                f"another program (process {self._pid}) is already training in this home",
                why="a home is one member, with one identity and one copy of the weights",
                fix='give this program a home of its own: gossamer.Swarm(..., home="PATH")',
            )
        self._pid = request.pid
        if request.testnet:
            self._sessions.stops_node = False
            end_with_process(request.testnet)
        listener = ChannelListener()
        self._nursery.start_soon(self._serve, listener, request)
        return {"port": listener.port, "token": listener.token.hex(), "peer": self._peer}

    def _check(self, request: Attach) -> None:
        check_custom(self._spec)
        check_trains(self._trains)
        if request.version != VERSION or request.run_id != run_id(self._spec).hex():
            raise GossamerError(
                "the node in this home belongs to another run or another version of gossamer",
                why=f"it is in the run {self._spec.name}, and speaks version {VERSION} of the trainer protocol",
                fix="stop it: gossamer stop",
            )

    async def _serve(self, listener: ChannelListener, request: Attach) -> None:
        try:
            channel = None
            with contextlib.closing(listener), trio.move_on_after(CONNECT_S):
                while channel is None:
                    channel = await trio.to_thread.run_sync(listener.accept, 0.1)
            if channel is not None:
                with contextlib.closing(channel):
                    await self._inform(await self._admit(channel, request))
        finally:
            self._slot.release()

    async def _admit(self, channel: Channel, request: Attach) -> Program:
        token = trio.lowlevel.current_trio_token()
        requests_in, requests = trio.open_memory_channel[WantMerge | Leave](2)

        def handle(event: Event | None) -> None:
            if event is None:
                program.until_gone.cancel()
            elif isinstance(event, Leave) and event.interrupted:
                program.interruption = event
                program.until_interrupted.cancel()
            elif isinstance(event, Logged):
                self._sessions.note_logged(event.values)
            elif isinstance(event, WantMerge | Leave):
                with contextlib.suppress(trio.WouldBlock):  # A program waits for each request.
                    requests_in.send_nowait(event)

        def on_event(event: Event | None) -> None:
            with contextlib.suppress(trio.RunFinishedError):
                token.run_sync_soon(handle, event)

        program = Program(
            link=TrainerLink(channel, on_event),
            requests=requests,
            device=request.device,
            may_found=request.may_found,
            step=request.step,
            length=request.steps or 0,
            data=bytes.fromhex(request.data),
            based_on=bytes.fromhex(request.based_on),
            news=self._news,
        )
        await self._sessions.arrivals.send(program)
        self._arrived.set()
        return program

    async def _inform(self, program: Program) -> None:
        while not program.link.is_closed:
            await in_thread(program.link.notify, program.news())
            await trio.sleep(NEWS_S)

    def _news(self) -> News:
        status, program = self._status(), self._sessions.current
        is_slow_wait = status.arrival is not None or (
            status.phase == "waiting" and status.waiting is not None
        )
        return replace(
            News.of(status),
            training=self._sessions.training_members(),
            based_on=self._sessions.based_on,
            waiting=progress_text(status) if is_slow_wait else program.waiting if program else "",
            stepping=self._sessions.stepping_members(),
            positions=self._sessions.positions(),
            holders=self._sessions.holders(),
            lacks_seat=self._sessions.lacks_seat,
        )
