"""Ask a swarm's members for their run spec and overview, without a handshake, so that the asker joins nothing."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import trio

from gossamer.common.errors import AddressError, GossamerError, ProtocolUnsupported
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import parse_peer_address
from gossamer.gossip.discovery.join_queries import fetch_spec
from gossamer.gossip.discovery.messages import OVERVIEW_PROTOCOL, Overview, WantOverview
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.gossip.presence.poller import ask_name
from gossamer.gossip.stewards.messages import DECISIONS_PROTOCOL, KnownDecisions
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

LIMITS = Limits(dial_timeout_s=5.0)
MEMBERS_ASKED_MAX = 4
OTHERS_S = 1.0
"""How long the first complete answer waits for the others, one of whom may be a steward."""
CONCURRENT_RUNS = 8
VISITS_S = 30.0
"""The time for all runs together."""


@dataclass(slots=True)
class Visit:
    spec: bytes | None = None
    """The canonical run spec, verified against the run id. None if no member has answered."""
    is_full: bool = False
    overview: Overview | None = None
    """Rendezvous peers give none."""
    failures: list[str] = field(default_factory=list)
    """They may quote a peer."""
    names: dict[str, str] = field(default_factory=dict)
    """The display names of the members that have answered."""
    decisions: list[KnownDecisions] = field(default_factory=list)
    """What each of them says that the stewards have signed. It is not verified."""


async def visit_runs(transport: Transport, addresses: Mapping[bytes, Sequence[str]]) -> dict[bytes, Visit]:
    """Visit each run at its ``ADDRESS/p2p/PEER`` addresses, and return what was learned in the time allowed."""
    visits = {run: Visit() for run in addresses}
    slots = trio.Semaphore(CONCURRENT_RUNS)
    connections = TransientConnections(transport, inbound_max=0)

    async def ask(member: PeerInfo, run: bytes, asking: trio.CancelScope) -> None:
        try:
            async with connections.connect(member):
                await _ask(transport, member.peer, run, visits[run])
            asking.deadline = min(asking.deadline, trio.current_time() + OTHERS_S)
        except GossamerError as error:
            visits[run].failures.append(error.what)

    async def visit(run: bytes) -> None:
        async with slots, trio.open_nursery() as asking:
            for member in _members_at(addresses[run]):
                asking.start_soon(ask, member, run, asking.cancel_scope)

    with trio.move_on_after(VISITS_S):
        async with trio.open_nursery() as nursery:
            for run in addresses:
                nursery.start_soon(visit, run)
    return visits


def _members_at(addresses: Sequence[str]) -> list[PeerInfo]:
    by_peer: dict[PeerId, list[str]] = {}
    for text in dict.fromkeys(addresses):
        with contextlib.suppress(AddressError):
            peer, address = parse_peer_address(text, chars_max=LIMITS.address_chars_max)
            by_peer.setdefault(peer, []).append(address)
    members = [PeerInfo(peer, tuple(each[: LIMITS.addresses_per_peer_max])) for peer, each in by_peer.items()]
    return members[:MEMBERS_ASKED_MAX]


async def _ask(transport: Transport, peer: PeerId, run: bytes, visit: Visit) -> None:
    timeout_s = LIMITS.call_timeout_s
    reply = await fetch_spec(transport, peer, run, timeout_s=timeout_s)
    visit.spec, visit.is_full = reply.spec, bool(reply.is_full)
    visit.names[peer] = await ask_name(transport, peer, run, LIMITS)
    with contextlib.suppress(ProtocolUnsupported):  # The run has no stewards.
        none = KnownDecisions(decisions=())
        visit.decisions.append(
            await call(transport, peer, DECISIONS_PROTOCOL, none, KnownDecisions, timeout_s=timeout_s)
        )
    want = WantOverview(run=run)
    visit.overview = await call(transport, peer, OVERVIEW_PROTOCOL, want, Overview, timeout_s=timeout_s)
