"""Poll connected peers for their Presence, and answer their polls.

A peer reports only its own state, over an authenticated connection, so nothing is signed or forwarded. The
protocol works before a node has its model, when it does not yet send heartbeats.
"""

import hmac
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass

import structlog
import trio
from blake3 import blake3
from msgspec.structs import replace

from gossamer.common.errors import CallRefused, MalformedMessage, ProtocolUnsupported, TransportError
from gossamer.common.limits import Limits
from gossamer.gossip.presence.messages import (
    DOWNLOADING,
    LOADING,
    PRESENCE_PROTOCOL,
    READY,
    Presence,
    WantPresence,
)
from gossamer.gossip.presence.names import trusted_name
from gossamer.p2p.streams.rpc import call, serve_calls
from gossamer.p2p.transport import PeerId, Transport

TICK_S = 0.5
POLL_S = 1.0
"""The polling interval for a peer that has not started training."""
RETRY_S = 5.0
REFRESH_S = 120.0
"""The polling interval for other peers. A name changes only on restart, and a new connection is polled at once."""
CALLS_MAX = 8
REPLY_BYTES_MAX = 1024

log = structlog.get_logger()


@dataclass(slots=True)
class _Entry:
    presence: Presence | None = None
    unsupported: bool = False
    due_s: float = -math.inf
    """When to poll next; infinite while a call is in flight."""


class PresencePoller:
    """Tracks the presence of the connected peers of ``run``.

    ``own()`` returns this node's presence. ``on_presence(peer, presence)`` is called with every validated reply.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        run: bytes,
        limits: Limits,
        own: Callable[[], Presence],
        on_presence: Callable[[PeerId, Presence], None],
    ) -> None:
        self._transport = transport
        self._run = run
        self._limits = limits
        self._own = own
        self._on_presence = on_presence
        self._entries: dict[PeerId, _Entry] = {}
        self._names: dict[PeerId, str] = {}
        """Names are kept after a disconnect, ordered from least to most recently confirmed."""

    def name_of(self, peer: PeerId) -> str:
        """Return the display name of ``peer``, or an empty string if it has none or was never connected."""
        return self._names.get(peer, "")

    def present(self) -> dict[PeerId, Presence]:
        return {peer: entry.presence for peer, entry in self._entries.items() if entry.presence is not None}

    async def run(self, candidates: Callable[[], Collection[PeerId]]) -> None:
        """Until cancelled, answer polls and poll both the connected ``candidates()`` and any peer that polls us."""
        serve_calls(
            self._transport,
            PRESENCE_PROTOCOL,
            WantPresence,
            self._answer,
            limits=self._limits,
            on_malformed=lambda peer, error: log.debug("malformed presence", peer=peer, error=error.what),
        )
        async with trio.open_nursery() as nursery:
            while True:
                peers = self._transport.peers() & {*self._entries, *candidates()}
                self._entries = {peer: self._entries.get(peer) or _Entry() for peer in sorted(peers)}
                for peer, entry in self._due()[: CALLS_MAX - len(nursery.child_tasks)]:
                    entry.due_s = math.inf
                    nursery.start_soon(self._poll, peer, entry)
                await trio.sleep(TICK_S)

    def _due(self) -> list[tuple[PeerId, _Entry]]:
        due = [(peer, entry) for peer, entry in self._entries.items() if entry.due_s <= trio.current_time()]
        return sorted(due, key=lambda item: item[1].due_s)

    async def _answer(self, peer: PeerId, request: WantPresence) -> Presence:
        if not hmac.compare_digest(request.proof, _proof(self._run, peer, self._transport.local.peer)):
            raise CallRefused("wrong-run", "this node takes part in another run")
        entry = self._entries.setdefault(peer, _Entry())
        if entry.unsupported:  # The peer was not yet serving the protocol when we polled it.
            self._entries[peer] = _Entry()
        return self._own()

    async def _poll(self, peer: PeerId, entry: _Entry) -> None:
        pause_s = REFRESH_S
        try:
            presence = await ask_presence(self._transport, peer, self._run, self._limits)
        except ProtocolUnsupported:
            entry.unsupported = True
        except (CallRefused, MalformedMessage) as error:
            log.debug("presence call refused", peer=peer, error=error.what)
        except TransportError:
            pause_s = RETRY_S
        else:
            stage = presence.stage if presence.stage in (DOWNLOADING, READY) else LOADING
            entry.presence = replace(presence, name=trusted_name(presence.name), stage=stage)
            self._remember_name(peer, entry.presence.name)
            self._on_presence(peer, entry.presence)
            if stage != READY or not presence.started:
                pause_s = POLL_S
        entry.due_s = trio.current_time() + pause_s

    def _remember_name(self, peer: PeerId, name: str) -> None:
        previous = self._names.pop(peer, "")
        if not name:
            return
        if not previous:
            log.info("member name", peer=peer, name=name)
        self._names[peer] = name
        if len(self._names) > self._limits.members_max:
            del self._names[next(iter(self._names))]


async def ask_presence(transport: Transport, peer: PeerId, run: bytes, limits: Limits) -> Presence:
    """Poll a connected peer once. Its name is not validated. Raises TransportError or MalformedMessage."""
    return await call(
        transport,
        peer,
        PRESENCE_PROTOCOL,
        WantPresence(proof=_proof(run, transport.local.peer, peer)),
        Presence,
        timeout_s=limits.call_timeout_s,
        bytes_max=REPLY_BYTES_MAX,
        depth_max=limits.cbor_depth_max,
    )


async def ask_name(transport: Transport, peer: PeerId, run: bytes, limits: Limits) -> str:
    """Return the valid display name of a connected peer, or an empty string if it gives none."""
    try:
        return trusted_name((await ask_presence(transport, peer, run, limits)).name)
    except TransportError, MalformedMessage:
        return ""


def _proof(run: bytes, asker: PeerId, asked: PeerId) -> bytes:
    return blake3(f"{PRESENCE_PROTOCOL} {asker} {asked}".encode(), key=run).digest()
