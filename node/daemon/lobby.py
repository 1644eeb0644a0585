"""Holds a node's training until enough members are ready (``--wait-for``), and reports their progress.

A member counts as ready when its heartbeats arrive, because every release sends them once its model is loaded.
A paused member does not count, because the others could finish before it takes a step.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import structlog
import trio
from msgspec.structs import replace

from gossamer.common.errors import MalformedMessage, TransportError
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.join_queries import send_hello
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.states import is_paused
from gossamer.gossip.presence.messages import DOWNLOADING, LOADING, READY, Presence
from gossamer.gossip.presence.names import member_label
from gossamer.gossip.presence.poller import PresencePoller
from gossamer.gossip.presence.start_gate import GateState, StartGate
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.daemon.control.socket import Start
from gossamer.node.home import run_files
from gossamer.node.peers.contact import Contact
from gossamer.node.status import WAIT_ADVICE, JoiningPeer, NodeStatus, PeerStatus, Phase, WaitStatus
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

STATE_FILE = StoredFile(run_files.START, GateState, JSON)
TICK_S = 0.25
REMIND_S = 30.0
HANDSHAKE_EVERY_S = 5.0
"""Well below the time after which a member closes a connection that has had no handshake."""
NAMES_LOGGED_MAX = 16

log = structlog.get_logger()


class HeldNode(Protocol):
    phase: Phase
    contact: Contact

    @property
    def step(self) -> int:
        """Steps taken since the run began."""

    def hold_training(self) -> None:
        """Delay training until it is released."""

    def release_training(self) -> None:
        """Begin to train."""


async def load_gate_state(disk: Disk) -> GateState:
    return await STATE_FILE.load(disk) or GateState()


@dataclass(frozen=True, slots=True, kw_only=True)
class LobbyOptions:
    run: bytes
    agent: str
    limits: Limits
    name: str
    """This node's display name; may be empty."""
    bootstrap: Sequence[PeerInfo]
    adapt_commands: Callable[[str], str] = str
    """Adapts the commands in a text to this node's home."""
    trains: bool = True
    """A keeper passes on the number of members to wait for, but does not count as one."""


class Lobby:
    """Runs from before the model is loaded until the process ends."""

    def __init__(self, transport: Transport, disk: Disk, gate: StartGate, options: LobbyOptions) -> None:
        self.name = options.name
        self.gate = gate
        self.presence = PresencePoller(
            transport,
            run=options.run,
            limits=options.limits,
            own=self._presence,
            on_presence=self._on_presence,
        )
        self._transport = transport
        self._disk = disk
        self._options = options
        self._node: HeldNode | None = None
        self._downloads = 0

    @contextlib.contextmanager
    def downloading(self) -> Iterator[None]:
        self._downloads += 1
        try:
            yield
        finally:
            self._downloads -= 1

    def attach(self, node: HeldNode) -> None:
        """Take control of ``node``, which is loaded but not running yet."""
        self._node = node
        if self.gate.wait_for == 0:
            self.gate.open()
        if not self.gate.state.started:
            node.hold_training()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.presence.run, self._candidates)
            nursery.start_soon(self._store_changes)
            nursery.start_soon(self._log_waiting)
            for record in self._options.bootstrap:
                nursery.start_soon(self._stay_connected, record)
            await self._release_when_due()

    async def start(self, _: Start) -> dict[str, Any]:
        was_waiting = self.gate.waiting
        self._open("gossamer start was used")
        return {"was_waiting": was_waiting, "ready": len(self._ready())}

    def annotate(self, status: NodeStatus) -> NodeStatus:
        """Return ``status`` with display names and each member's readiness added."""
        waiting = {peer for peer, presence in self.presence.present().items() if not presence.started}

        def described(peer: PeerStatus) -> PeerStatus:
            is_waiting = peer.state == "alive" and peer.peer in waiting and not peer.is_keeper
            name = self.presence.name_of(PeerId(peer.peer))
            return replace(peer, name=name, phase="waiting" if is_waiting else peer.phase)

        return replace(
            status,
            display_name=self.name,
            waiting=self.waiting(),
            newcomers=self.newcomers(),
            peers=[*map(described, status.peers)],
        )

    def waiting(self) -> WaitStatus | None:
        """Return the ready members, or None if training is not on hold."""
        if not self.gate.waiting:
            return None
        return WaitStatus(wanted=self.gate.state.wait_for, ready=[*map(self._label, self._ready())])

    def newcomers(self) -> list[JoiningPeer]:
        """Return the connected peers that do not count as ready yet."""
        ready = set(self._ready())
        return [
            JoiningPeer(
                peer=peer, name=presence.name, stage=DOWNLOADING if presence.stage == DOWNLOADING else LOADING
            )
            for peer, presence in self.presence.present().items()
            if peer not in ready and not (presence.stage == READY and self._has_sent_heartbeats(peer))
        ]

    def _has_sent_heartbeats(self, peer: PeerId) -> bool:
        return self._node is None or self._node.contact.members.get(peer, trio.current_time()) is not None

    def _presence(self) -> Presence:
        return Presence(
            name=self.name,
            stage=READY if self._is_prepared() else DOWNLOADING if self._downloads else LOADING,
            wait_for=self.gate.wait_for,
            inherited=self.gate.state.inherited,
            started=self.gate.state.started,
        )

    def _is_prepared(self) -> bool:
        """Return whether the node has loaded its checkpoint and measured the initial loss, so that it can train."""
        unprepared = (Phase.STARTING, Phase.IDLE) if self._options.trains else (Phase.STARTING,)
        return self._node is not None and self._node.phase not in unprepared

    def _on_presence(self, peer: PeerId, presence: Presence) -> None:
        if presence.started:
            self._open(f"{self._label(peer)} has started")
        self.gate.record_presence(presence)

    def _candidates(self) -> Collection[PeerId]:
        if self._node is None:
            return [record.peer for record in self._options.bootstrap]
        return self._node.contact.connections.peers()

    def _ready(self) -> list[PeerId]:
        stages = {peer: presence.stage for peer, presence in self.presence.present().items()}
        if self._node is None:
            return [peer for peer, stage in stages.items() if stage == READY]
        # Members that are not connected report no stage.
        members = self._node.contact.members.members(trio.current_time())
        alive = [each.peer for each in members if each.state == "alive" and not is_paused(each.heartbeat)]
        own = (
            [self._transport.local.peer] if self._options.trains and self._node.phase != Phase.PAUSED else []
        )
        return [*own, *(peer for peer in alive if stages.get(peer, READY) == READY)]

    def _label(self, peer: PeerId) -> str:
        is_local = peer == self._transport.local.peer
        return member_label(peer, (self.name or "this node") if is_local else self.presence.name_of(peer))

    def _open(self, reason: str) -> None:
        if self.gate.waiting:
            log.info("the wait for members is over", reason=reason)
        self.gate.open()

    async def _release_when_due(self) -> None:
        while self._node is None or not self._is_prepared():  # noqa: ASYNC110 - a phase has no event
            await trio.sleep(TICK_S)
        node, since_s = self._node, trio.current_time()
        while not self.gate.state.started:
            ready = self._ready()
            if node.step:
                self._open("this run has already begun")
            elif self.gate.may_open(ready=len(ready), ready_for_s=trio.current_time() - since_s):
                self._open(f"{len(ready)} of {self.gate.wait_for} members are ready")
            else:
                await trio.sleep(TICK_S)
        node.release_training()

    async def _store_changes(self) -> None:
        """Keep the gate's state on disk, so that a restart neither forgets the wait nor repeats it."""
        stored = None
        while stored is None or not stored.started:
            if (state := self.gate.state) != stored:
                try:
                    await STATE_FILE.write(self._disk, state)
                except OSError as error:
                    log.warning("cannot store whether training has started", error=error.strerror)
                stored = state
            await trio.sleep(TICK_S)

    async def _log_waiting(self) -> None:
        logged, logged_s = None, trio.current_time()
        while not self.gate.state.started:
            waiting = self.waiting()
            if waiting is not None and self._node is not None and self._node.phase != Phase.STARTING:
                facts = self._log_fields(waiting)
                if not self._node.step and (facts != logged or trio.current_time() - logged_s >= REMIND_S):
                    log.info("waiting for members", **facts, next=self._options.adapt_commands(WAIT_ADVICE))
                    logged, logged_s = facts, trio.current_time()
            await trio.sleep(1.0)

    def _log_fields(self, waiting: WaitStatus) -> dict[str, object]:
        facts: dict[str, object] = {
            "ready": len(waiting.ready),
            "of": waiting.wanted,
            "members": waiting.ready[:NAMES_LOGGED_MAX],
        }
        for stage in (DOWNLOADING, LOADING):
            if labels := [self._label(PeerId(each.peer)) for each in self.newcomers() if each.stage == stage]:
                facts[stage] = labels[:NAMES_LOGGED_MAX]
        return facts

    async def _stay_connected(self, record: PeerInfo) -> None:
        """Stay visible to a waiting swarm while the model loads, which may need no connection to its members."""
        while self._node is None and not self.gate.state.started:
            if self.gate.waiting:
                with contextlib.suppress(TransportError, MalformedMessage):
                    await self._transport.connect(record)
                    await send_hello(
                        self._transport,
                        record.peer,
                        self._options.run,
                        self._options.agent,
                        limits=self._options.limits,
                    )
            await trio.sleep(HANDSHAKE_EVERY_S)
